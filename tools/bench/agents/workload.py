"""What one agent does in each mode, through the Python manager."""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from raftalloc import ResourceManager

LIMIT: Final = "llm"
CALLS_PER_GRANT: Final = 2
CALL_SECONDS: Final = 3.0
TOKENS_ESTIMATED: Final = 1_000
TOKENS_USED: Final = 800
WAIT_SECONDS: Final = 600


@dataclass(slots=True)
class Tally:
    """What the agents of a process have done. `errors` also counts lost leases."""

    calls: int = 0
    queued_grants: int = 0
    lost_tasks: int = 0
    """Requests and allocations of the busy workload that expired. Counted from the start."""
    channels: int = 0
    """The gRPC channels that managers have opened, each of which starts a handshake."""
    connections: int = 0
    """Counted from the start, like `errors`."""
    grant_seconds: list[float] = field(default_factory=list)
    call_seconds: dict[str, list[float]] = field(default_factory=dict)
    """The latencies of the busy workload's `Allocate` calls with their retries, by priority."""
    renewed_at: dict[str, list[float]] = field(default_factory=dict)
    """When each holder saw its lease renewed, by `time.perf_counter`, which all processes share."""
    errors: Counter[str] = field(default_factory=Counter)


async def hold(manager: ResourceManager, name: str, tally: Tally) -> None:
    """Hold one allocation and do nothing."""
    started = time.perf_counter()
    async with manager.acquire(cpu=1, agent_id=name, wait=WAIT_SECONDS, local=False) as allocation:
        tally.grant_seconds.append(time.perf_counter() - started)
        # Not a `wait_` method, which would check the connection more often than an idle holder does.
        is_lost = asyncio.Event()

        def on_change() -> None:
            if allocation.lost is None:
                tally.renewed_at.setdefault(name, []).append(time.perf_counter())
            else:
                is_lost.set()

        allocation._listen(on_change)
        await is_lost.wait()
        tally.errors["lost lease"] += 1


async def wait(manager: ResourceManager, name: str, tally: Tally) -> None:
    """Call as often as the rate limit allows."""
    limiter = manager.rate_limiter(LIMIT, agent_id=name)
    while True:
        async with limiter.acquire(timeout=WAIT_SECONDS):
            tally.calls += 1


async def work(manager: ResourceManager, name: str, tally: Tally) -> None:
    """Acquire, make some rate-limited calls, release and repeat."""
    limiter = manager.rate_limiter(LIMIT, agent_id=name)
    while True:
        started = time.perf_counter()
        async with manager.acquire(
            cpu=1, agent_id=name, wait=WAIT_SECONDS, local=False
        ) as allocation:
            tally.grant_seconds.append(time.perf_counter() - started)
            for _ in range(CALLS_PER_GRANT):
                async with limiter.acquire(tokens=TOKENS_ESTIMATED, timeout=WAIT_SECONDS) as permit:
                    tally.calls += 1
                    await asyncio.sleep(CALL_SECONDS)
                    permit.settle(tokens=TOKENS_USED)
            if allocation.lost is not None:
                tally.errors["lost lease"] += 1


MODES: Final = {"hold": hold, "wait": wait, "work": work}


async def run(mode: str, config: str, name: str, tally: Tally) -> None:
    """Run one agent until it is cancelled."""
    async with ResourceManager(config_path=config) as manager:
        await MODES[mode](manager, name, tally)
