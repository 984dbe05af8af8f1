"""Replicas that exchange their digests."""

from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.service.fsm.wall_clocks import WallClocks
from raftalloc.service.peers.divergence import (
    DivergenceDetector,
)
from raftalloc.service.peers.gossip import Gossip
from raftalloc.service.peers.rules_support import RulesSupport
from raftalloc.service.peers.skipped_entries import SkipCoordinator
from tests.service.support.fakes import FakeClock, Replica, cpu_request, entry_of, node
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from raftalloc.service.peers.divergence import Divergence
    from tests.conftest import Run

    Make = Callable[..., Awaitable["GossipingReplica"]]
    RunScenario = Callable[[Callable[[Make], Coroutine[Any, Any, None]]], None]


class ManualClock:
    """A clock that moves only when the test sets it."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds


class GossipingReplica:
    """A replica with a divergence detector and gossip."""

    def __init__(self, size: int = 3, content_entries: int = 10) -> None:
        self.replica = Replica(MemoryStore())
        self.clock = ManualClock()
        self.size = size
        self.divergences: list[Divergence] = []
        self._content_entries = content_entries

    async def open(self) -> GossipingReplica:
        await self.replica.open()
        self.digests = DivergenceDetector(
            engine=self.replica.engine,
            clock=self.clock,
            cluster_size=lambda: self.size,
            on_diverged=self.divergences.append,
            content_entries=self._content_entries,
        )
        skips = SkipCoordinator(clock=self.clock, stopped_at=0)
        self.gossip = Gossip(
            digests=self.digests,
            skips=skips,
            clocks=WallClocks(FakeClock(), ""),
            rules=RulesSupport(FakeClock(), ""),
            version="1",
        )
        return self

    def apply(self, index: int, agent: str = "a") -> None:
        command = node() if self.replica.engine.index == 0 else cpu_request(agent)
        entry = entry_of(command, at_ms=1_000 + 400 * index)
        self.replica.engine.apply(index, entry)

    def wait(self, seconds: float) -> None:
        self.clock.seconds += seconds
        self.digests.resolve_disputes()


@pytest.fixture
def run_scenario(run: Run) -> RunScenario:
    """Run a scenario, and close the replicas that it created."""

    def gossip_to(scenario: Callable[[Make], Coroutine[Any, Any, None]]) -> None:
        async def run_and_close() -> None:
            async with AsyncExitStack() as opened:

                async def make(size: int = 3, content_entries: int = 10) -> GossipingReplica:
                    member = await GossipingReplica(size, content_entries).open()
                    opened.push_async_callback(member.replica.close)
                    return member

                await scenario(make)

        run(run_and_close())

    return gossip_to
