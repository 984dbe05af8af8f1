"""Refuse new work while disk space is low, so that what remains serves the work already granted.

The leader refuses while its own disk is low, or while the voters with enough space are no majority.
A minority of low followers stops nothing, like any other fault of a minority. For the same reason, a
low leader transfers leadership when a majority has space.

The refusal is `Overloaded`, which every client retries until its deadline. It never reaches the
log, so it does not depend on the rules version.
"""

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.model.commands import Allocate, DelegateBudget, Reserve
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger
from raftalloc.core.model.throttling.throttle import AcquirePermit
from raftalloc.errors import Overloaded, RaftallocError
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.runtime.ports import Clock, Consensus
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.peers.gossip import Gossip

POLL_SECONDS: Final = 0.5
RETRY_AFTER_SECONDS: Final = 0.5
SILENCE_SECONDS_MAX: Final = 5.0
"""A voter that has not answered for this long does not count as having space."""
TRANSFER_INTERVAL_SECONDS: Final = 10.0
SNAPSHOT_INTERVAL_SECONDS: Final = 300.0
"""Retention and log compaction run at snapshots, which a replica without new work rarely reaches."""
NEW_WORK: Final = (Allocate, Reserve, AcquirePermit, DelegateBudget, FireTrigger)

logger = get_logger(__name__)


class Space(Protocol):
    """A measurement of a replica's disk."""

    @property
    def needed_bytes(self) -> int: ...

    @property
    def is_low(self) -> bool: ...

    @property
    def problem(self) -> str: ...

    @property
    def has_room_for_snapshot(self) -> bool: ...


class SpaceGuard:
    """Watches the free space of this replica and, on the leader, of the other voters.

    Attributes:
        space: The latest measurement of this replica's disk.
    """

    def __init__(
        self,
        *,
        replica_id: str,
        measure: Callable[[], Space],
        engine: Engine,
        consensus: Consensus,
        gossip: Gossip,
        clock: Clock,
    ) -> None:
        self._replica_id = replica_id
        self._measure = measure
        self._engine = engine
        self._consensus = consensus
        self._gossip = gossip
        self._clock = clock
        self._task: asyncio.Task[None] | None = None
        self._next_transfer_at = 0.0
        self._next_snapshot_at = clock.monotonic() + SNAPSHOT_INTERVAL_SECONDS
        self.space = measure()
        gossip.is_low_on_space = lambda: self.space.is_low

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="space-guard")

    async def close(self) -> None:
        """Stop watching. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    @property
    def problem(self) -> str:
        """Describe this replica's lack of space, or return "" if it has enough."""
        return self.space.problem

    def refusal(self) -> Overloaded | None:
        """Return the error for new work, or None if this replica admits it or does not lead."""
        if not (self.space.is_low or self._gossip.peers_low_on_space):
            return None
        if not self._consensus.is_leader:
            return None
        low, with_space = self._classify_voters()
        if not low or (not self.space.is_low and self._is_majority(with_space)):
            return None
        return Overloaded(
            f"new work is refused, because disk space is low on replica {', '.join(low)}; "
            "free some space or enlarge the volume, and it resumes by itself",
            retry_after=RETRY_AFTER_SECONDS,
        )

    def _classify_voters(self) -> tuple[list[str], list[str]]:
        """Return the responsive voters that are low on space, and those that are not."""
        progress = self._consensus.progress()
        low: list[str] = []
        with_space: list[str] = []
        for name in self._voter_ids():
            if name == self._replica_id:
                is_low = self.space.is_low
            elif name in progress and progress[name][1] <= SILENCE_SECONDS_MAX:
                is_low = name in self._gossip.peers_low_on_space
            else:
                continue
            (low if is_low else with_space).append(name)
        return low, with_space

    def _voter_ids(self) -> list[str]:
        return [member.replica_id for member in self._consensus.members if member.is_voter]

    def _is_majority(self, voters: Sequence[str]) -> bool:
        return 2 * len(voters) > len(self._voter_ids())

    async def _run(self) -> None:
        was_low = False
        while True:
            self.space = self._measure()
            if self.space.is_low and not was_low:
                logger.error("disk space is low", why=self.problem)
            elif was_low and not self.space.is_low:
                logger.info("disk space has returned")
            was_low = self.space.is_low
            if self.space.is_low:
                try:
                    await self._transfer_leadership()
                    await self._run_retention()
                except RaftallocError as error:
                    logger.warning("cannot relieve the low disk", why=str(error))
            await self._clock.sleep(POLL_SECONDS)

    async def _transfer_leadership(self) -> None:
        if not self._consensus.is_leader or self._clock.monotonic() < self._next_transfer_at:
            return
        low, with_space = self._classify_voters()
        if self._is_majority(with_space):
            self._next_transfer_at = self._clock.monotonic() + TRANSFER_INTERVAL_SECONDS
            # Raft knows which follower is current and fast, but not which has space.
            target = "" if low == [self._replica_id] else with_space[0]
            await self._consensus.transfer_leadership(target)

    async def _run_retention(self) -> None:
        # A snapshot needs room itself, and must not be what fills the disk.
        if self.space.has_room_for_snapshot and self._clock.monotonic() >= self._next_snapshot_at:
            self._next_snapshot_at = self._clock.monotonic() + SNAPSHOT_INTERVAL_SECONDS
            await self._engine.snapshot()


def command_types(commands: Sequence[CommandEnvelope]) -> set[type]:
    """Return the types of the commands, without decoding a columnar batch."""
    if isinstance(commands, CommandColumns):
        return {columns.layout.record_type for columns in commands.commands.columns.values()}
    return {type(envelope.command) for envelope in commands}
