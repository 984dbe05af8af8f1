"""The checks around pysyncobj's proposal queue and apply loop.

The library appends proposals, applies committed entries in order and notifies their subscribers.
`Applier` lets it apply one entry at a time, so that applying can yield to the event loop (A8 in
the package's docstring), wait for a slow event store and pause for a snapshot. An exception
leaves the tick and stops the replica, so no entry is applied twice (S11).
"""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError, OutcomeUnknown, Overloaded
from raftalloc.raft.membership import MEMBERSHIP
from raftalloc.raft.protocol.adapter import NO_OP, NOT_LEADER, QUEUE_FULL, REGULAR, SUCCESS
from raftalloc.raft.protocol.replication import LARGE_ENTRY_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.protocol.replication import Replicator
    from raftalloc.raft.wal.journal import Journal

    ResultCallback = Callable[[object, Exception | None], None]

APPLY_SECONDS: Final = 0.02
"""Time spent applying entries in one tick before yielding to the event loop."""
FAILOVER_APPLY_SECONDS: Final = 0.002
"""The same for a follower during a failover. It catches up more slowly meanwhile."""
FAILOVER_SECONDS: Final = 3.0
"""The time after an election in which clients find the new leader through the followers."""


class Applier:
    """Paces the library's apply loop and reports the outcomes of proposals.

    Attributes:
        is_blocked: The service refused the next entry when last asked.
        is_installing: A snapshot is about to replace the state.
        needed_snapshot_index: The index that a snapshot must cover if the state was lost, else 0.
    """

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        host: Host,
        configurations: Configurations,
        replicator: Replicator,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._host = host
        self._configurations = configurations
        self._replicator = replicator
        self._unfinished: asyncio.Future[object] | None = None
        self._unfinished_callbacks: list[ResultCallback] = []
        self._yield_at = 0.0
        self._term: int | None = None
        self._failover_until = float("-inf")
        self.is_blocked = False
        self.is_installing = False
        self.needed_snapshot_index = 0

    @property
    def is_paused(self) -> bool:
        """Whether applying is paused to await or install a snapshot."""
        return self.is_installing or self.needed_snapshot_index > 0

    @property
    def is_stateless(self) -> bool:
        """Whether the state is lost and no snapshot is being installed."""
        return self.needed_snapshot_index > 0 and not self.is_installing

    @property
    def has_ready_entries(self) -> bool:
        """Whether the next tick would apply an entry."""
        return self._ready_index() > self._raft.applied_index and not (
            self.is_paused or self.is_blocked or self._unfinished
        )

    @property
    def is_full(self) -> bool:
        """Whether to refuse new entries, because too many wait for a blocked or busy service.

        Only committed entries count. Uncommitted ones may need a further entry in order to commit.
        """
        if not (self.is_blocked or self._unfinished):
            return False
        timing = self._host.timing
        commit = self._raft.commit_index
        applied = self._raft.applied_index
        return commit > applied and applied + 1 < self._journal.find_tail_start(
            commit, timing.unapplied_entries_max, timing.unapplied_bytes_max
        )

    # Proposals

    def propose(self, entry: bytes, callback: ResultCallback) -> None:
        """Queue a proposal. `callback` receives its result, or an error."""
        self._raft.propose(entry, partial(self._report, callback))

    def subscribe(self, index: int, callback: ResultCallback) -> None:
        """Call back when this leader's entry, or one that overwrote it, is applied."""
        self._raft.subscribe(index, partial(self._report, callback))

    def _report(self, callback: ResultCallback, result: object, reason: int) -> None:
        if reason == SUCCESS:
            if self._unfinished is None:
                callback(result, None)
            else:
                self._unfinished_callbacks.append(callback)
        elif reason == QUEUE_FULL:
            callback(None, Overloaded("the Raft proposal queue is full"))
        elif reason == NOT_LEADER:
            callback(None, self._host.not_leader_error())
        else:
            callback(None, OutcomeUnknown("the entry may have been overwritten by another leader"))

    # Applying

    def apply_committed(self) -> None:
        """Apply committed, durable entries for one time slice."""
        if self.is_paused or self._unfinished:
            return
        raft = self._raft
        now = self._host.clock.monotonic
        may_apply = self._host.hooks.may_apply
        self._yield_at = self._end_of_slice(now())
        for index in range(raft.applied_index + 1, self._ready_index() + 1):
            self.is_blocked = not may_apply(index)
            if self.is_blocked:
                return
            raft.apply_next()
            assert raft.applied_index == index, "an unapplied entry is missing from the log"
            if self._unfinished is not None:
                raft.applied_index = index - 1  # the library takes the entry for applied
                return
            if now() > self._yield_at:
                return

    def _end_of_slice(self, now: float) -> float:
        """Shorten a follower's slices in a failover: each step of a forwarded call waits for one."""
        raft = self._raft
        if self._term is not None and self._term != raft.term:
            self._failover_until = now + FAILOVER_SECONDS
        self._term = raft.term
        is_forwarding = now < self._failover_until and not raft.is_leader
        return now + (FAILOVER_APPLY_SECONDS if is_forwarding else APPLY_SECONDS)

    def _ready_index(self) -> int:
        """The event store must never hold an entry that the WAL could still lose."""
        return min(self._raft.commit_index, self._journal.durable_index)

    def execute(self, command: bytes) -> object:
        """Apply a proposal, a configuration or a no-op. Any other type means corruption."""
        index = self._raft.applied_index + 1
        kind = command[0]
        if kind == REGULAR:
            return self._execute_proposal(index, command[1:])
        if kind == MEMBERSHIP[0]:
            self._execute_membership_change(index)
            return index
        if kind != NO_OP:
            raise DataDirectoryError(f"entry {index} of the Raft log has unknown type {kind}")
        return None

    def _execute_membership_change(self, index: int) -> None:
        configurations = self._configurations
        configurations.disconnect_removed_peers()
        # A later leader does not report the change, since it may be replaying an old one.
        if self._raft.is_leader and self._journal.term_at(index) == self._raft.term:
            before = configurations.members_as_of(index - 1)
            self._host.hooks.on_membership_change(before, configurations.members_as_of(index))

    def _execute_proposal(self, index: int, entry: bytes) -> object:
        host = self._host
        result = (host.hooks.skip if index in self._journal.skips else host.apply_entry)(
            index, entry
        )
        if isinstance(result, asyncio.Future):
            self._unfinished = result
            result.add_done_callback(partial(self._on_finished, index))
        if len(entry) >= LARGE_ENTRY_BYTES and self._raft.is_leader:
            self._yield_at = 0.0  # reply before applying the next entry
            self._replicator.on_large_entry_applied()
        return result

    def _on_finished(self, index: int, future: asyncio.Future[object]) -> None:
        """Complete an entry that took several event loop iterations to apply."""
        if future.cancelled():  # The event loop is shutting down.
            return
        if isinstance(error := future.exception(), Exception):
            self._host.fail(error)
            return
        self._unfinished = None
        self._raft.applied_index = index
        callbacks = self._unfinished_callbacks
        self._unfinished_callbacks = []
        for callback in callbacks:
            callback(future.result(), None)
        self._host.driver.schedule_tick()

    async def wait_idle(self) -> None:
        """Wait for an entry that is half applied."""
        if self._unfinished is not None:
            await asyncio.wait([self._unfinished])

    def skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Mark an entry to be skipped. Return False if it is absent or already applied."""
        journal = self._journal
        begun = self._raft.applied_index + (self._unfinished is not None)
        if not max(begun + 1, journal.first_index) <= index <= journal.last_index:
            return False
        journal.skip(index, at_ms, reason)
        return True
