"""Record the log entries that simulated agents cause at the specified rate.

Each agent has a session and takes leases, as a real client does. A recording names allocations by ID, so
only code that makes the same decisions can replay it. Each source tree therefore makes its own.

Earlier releases run this module too, so it imports only names that they have.
"""

import heapq
import random  # noqa: TID251 - seeded
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Final

from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.core import machine
from raftalloc.core.codec.entries import encode_entry, encode_state
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.convert import whatif
from tools.bench.busy import workload
from tools.bench.busy.shortages import COMPETING, SHORTAGES, UNRELATED
from tools.bench.busy.simulated.driver import price_command
from tools.bench.busy.workload import Task

RATE: Final = 10_000 / 60
"""The grants per second."""
ENTRY_COMMANDS: Final = 4
_ENTRY_MS: Final = round(1_000 * ENTRY_COMMANDS / (2 * RATE))
_START_MS: Final = 1_800_000_000_000
_LEASE_MS: Final = 600_000
"""Longer than any recording, so that no agent needs to renew."""
_TEAMS: Final = 10
_WAITERS: Final = 150
_BYSTANDERS: Final = 50
_DEEP_AGENTS: Final = 2_000
_DEEP_OPEN_NODES: Final = 120
_CONVERTER: Final = whatif.StepConverter(default_policy=commands.BEST_FIT, principal="local")

Action = Callable[[], None]


@dataclass(frozen=True, slots=True)
class Recording:
    """A snapshot, and the encoded entries that follow it. Those in `warm_up` only fill the caches."""

    snapshot: bytes
    warm_up: list[bytes]
    entries: list[bytes]


class Cluster:
    """A state machine in simulated time, whose leader proposes an entry at fixed intervals."""

    def __init__(self, entry_commands_max: int) -> None:
        self.state = State.genesis()
        self.now_ms = _START_MS
        self._entry_commands_max = entry_commands_max
        self._numbers = count()
        self._timers: list[tuple[int, int, Action]] = []
        self._calls: deque[commands.CommandEnvelope] = deque()
        self._sequences: Counter[int] = Counter()
        self._on_grant: dict[str, Callable[[Granted], None]] = {}  # By workflow.
        self.configure(commands.SwitchRules(RULES_VERSION))

    def configure(self, *steps: WhatIfStep | commands.Command) -> machine.ApplyResult:
        """Apply some steps in one entry, without a session."""
        batch = (self.convert(step) if isinstance(step, WhatIfStep) else step for step in steps)
        entry = commands.Entry(self.now_ms, "", tuple(map(commands.CommandEnvelope, batch)))
        return machine.apply(self.state, entry, self.state.index + 1)

    def convert(self, step: WhatIfStep) -> commands.Command:
        return _CONVERTER.to_envelope(step, self.state).command

    def open_session(self) -> int:
        return self.configure(commands.OpenSession()).outcomes[0].subject

    def call_later(self, delay_ms: float, action: Action) -> None:
        heapq.heappush(self._timers, (self.now_ms + round(delay_ms), next(self._numbers), action))

    def run_task(self, session: int, task: Task, then: Action | None = None) -> None:
        """Submit a task, and release it after its run. Call `then` just before the release."""

        def release(granted: Granted) -> None:
            if then:
                then()
            self._call(
                session, commands.Release(granted.allocation_id, granted.token, granted.agent_id)
            )

        task.request.workflow_id = f"task-{next(self._numbers)}"
        task.request.lease_ttl_ms = _LEASE_MS
        self._on_grant[task.request.workflow_id] = lambda granted: self.call_later(
            task.run_ms, partial(release, granted)
        )
        self._call(session, self.convert(WhatIfStep(allocate=task.request)))

    def _call(self, session: int, command: commands.Command) -> None:
        self._sequences[session] += 1
        sequence = self._sequences[session]
        origin = commands.Origin("local", session, sequence, acknowledged=sequence - 1)
        self._calls.append(commands.CommandEnvelope(command, origin))

    def advance(self, seconds: float) -> list[bytes]:
        """Run the agents for some time, and return the entries."""
        entries = []
        for _ in range(round(1_000 * seconds / _ENTRY_MS)):
            self.now_ms += _ENTRY_MS
            while self._timers and self._timers[0][0] <= self.now_ms:
                _, _, action = heapq.heappop(self._timers)
                action()
            size = min(len(self._calls), self._entry_commands_max)
            if size:
                entries.append(self._propose([self._calls.popleft() for _ in range(size)]))
        return entries

    def _propose(self, envelopes: list[commands.CommandEnvelope]) -> bytes:
        entry = commands.Entry(self.now_ms, "", tuple(envelopes))
        for record in machine.apply(self.state, entry, self.state.index + 1).events:
            if isinstance(record.event, Granted):
                self._on_grant.pop(record.event.workflow_id)(record.event)
        return encode_entry(entry)


def start_beside_queue(shortage_name: str, waiters: int = _WAITERS) -> Cluster:
    """Start agents that compete for one of the `SHORTAGES`, and unrelated ones at the full rate."""
    cluster = Cluster(entry_commands_max=10_000)
    shortage = SHORTAGES[shortage_name]
    for step in shortage.setup_steps(_TEAMS):
        cluster.configure(step)

    def compete(number: int, session: int, rng: random.Random) -> None:
        request = shortage.draw_competing(rng, _TEAMS, number).request
        request.agent_id = workload.pod_name(f"{COMPETING}{number % _TEAMS}", number)
        request.duration_ms = 0
        again = partial(cluster.call_later, _ENTRY_MS, partial(compete, number, session, rng))
        cluster.run_task(session, Task(request, rng.randint(1_000, 3_000)), again)

    def stand_by(number: int, session: int, rng: random.Random) -> None:
        request = shortage.draw_unrelated(rng, 1, number).request
        request.agent_id = workload.pod_name(f"{UNRELATED}0", number)
        request.duration_ms = 0
        cluster.run_task(session, Task(request, run_ms=500))
        cluster.call_later(1_000 * _BYSTANDERS / RATE, partial(stand_by, number, session, rng))

    for agent, total in (compete, waiters), (stand_by, _BYSTANDERS):
        for number in range(total):
            start = partial(agent, number, cluster.open_session(), random.Random(number))
            cluster.call_later(1_000 * number / RATE, start)
    cluster.advance(4)
    return cluster


def start_deep_queue() -> Cluster:
    """Start agents that compete for the last nodes of a full fleet. The leader limits their rate."""
    cluster = Cluster(entry_commands_max=ENTRY_COMMANDS)
    cluster.configure(price_command())
    steps = list(workload.setup_steps(workload.NODES, _START_MS))
    cluster.configure(*steps[_DEEP_OPEN_NODES : workload.NODES])
    _fill_fleet(cluster)
    cluster.configure(*steps[:_DEEP_OPEN_NODES], *steps[workload.NODES :])

    def work(session: int, rng: random.Random) -> None:
        task = workload.draw_task(rng, "")
        task = replace(task, run_ms=task.run_ms // workload.SPEED_UP)
        cluster.run_task(session, task, partial(work, session, rng))

    for number in range(_DEEP_AGENTS):
        work(cluster.open_session(), random.Random(number))
    cluster.advance(_DEEP_AGENTS / RATE)
    return cluster


def _fill_fleet(cluster: Cluster) -> None:
    """Grant tasks that outlast the recording, until half of a batch is rejected."""
    rng = random.Random(5)
    rejected = 0
    while rejected < 100:
        requests = [workload.draw_task(rng, "long", wait_ms=0).request for _ in range(200)]
        for request in requests:
            request.duration_ms += _LEASE_MS
        result = cluster.configure(*(WhatIfStep(allocate=request) for request in requests))
        rejected = sum(outcome.rejection is not None for outcome in result.outcomes)


CASES: Final[dict[str, Callable[[], Cluster]]] = {
    "no_queue": partial(start_beside_queue, "gpu", waiters=0),
    "gpu_queue": partial(start_beside_queue, "gpu"),
    "api_queue": partial(start_beside_queue, "provider"),
    "quota_queue": partial(start_beside_queue, "parent"),
    "deep_queue": start_deep_queue,
}


def record(case: str, seconds: float) -> Recording:
    cluster = CASES[case]()
    snapshot = encode_state(cluster.state)
    return Recording(snapshot, warm_up=cluster.advance(1.5), entries=cluster.advance(seconds))
