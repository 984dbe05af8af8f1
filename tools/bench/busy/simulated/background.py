"""Work that has nothing to do with a queue, and should not add to its cost."""

from functools import cache
from typing import Any, Final

from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.core.codec.entries import encode_state
from raftalloc.core.model import commands
from tools.bench.busy.shortages import COMPETING
from tools.bench.busy.simulated.driver import Driver
from tools.bench.busy.workload import WAIT_MS

_ARRAY_SIZE: Final = 1_000
_UNIT: Final = 1_000


@cache
def snapshot_with_running(count: int, teams: int, rules: int) -> bytes:
    """Return a state in which the competing teams have this many small allocations of disk."""
    driver = Driver(rules)
    for number, first in enumerate(range(0, count, _ARRAY_SIZE)):
        size = min(_ARRAY_SIZE, count - first)
        array = _request(f"{COMPETING}{number % teams}", {"disk": 1}, count=size)
        driver.configure(_node(f"store{number}", {"disk": size}), array)
    return encode_state(driver.state)


def requeue_victims(driver: Driver, count: int) -> None:
    """Let a job array preempt the jobs of `count` teams. They and the rest of it stay pending."""
    emulator = {"emulator": _UNIT}
    victim = {"priority": "PRIORITY_LOW", "on_preempt": "ON_PREEMPT_REQUEUE"}
    driver.configure(
        _node("lab", {"emulator": count * _UNIT}),
        commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0, grace_ms=1_000),
        *(_request(f"victim{number}", emulator, **victim) for number in range(count)),
        _request("sweep", emulator, priority="PRIORITY_CRITICAL", count=count + 1),
    )
    driver.now_ms += 1_000
    driver.configure(commands.Tick(), commands.SetQueue(preemption=commands.NO_PREEMPTION))
    assert driver.state.queue.buckets.requeued_count == count, "the victims were not requeued"


def _node(node_id: str, capacity: dict[str, int]) -> WhatIfStep:
    return WhatIfStep(register_node={"node_id": node_id, "static": True, "capacity": capacity})


def _request(team: str, resources: dict[str, int], **fields: Any) -> WhatIfStep:
    names = {"agent_id": team, "agent_type": team, "workflow_id": "background"}
    return WhatIfStep(allocate={**names, "resources": resources, "wait_ms": WAIT_MS, **fields})
