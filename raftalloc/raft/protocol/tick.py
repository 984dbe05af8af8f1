"""Decide which Raft work runs immediately and which can wait for a timer.

Committing one entry wakes each replica several times, so every wake-up does only the work on the
critical path. A follower starts its disk write before applying anything. A response that completes
a majority commits, applies and notifies callers in the same callback. Other responses cause no
tick.
"""

from __future__ import annotations

from typing import Any, Final

from raftalloc.raft.protocol.fast_election import FastElectionMixin
from raftalloc.raft.protocol.interim_leader import InterimLeaderMixin
from raftalloc.raft.protocol.proposals import ProposalsMixin
from raftalloc.raft.protocol.quorum import CANDIDATE, LEADER

FULL_TICK_SECONDS: Final = 0.01
"""Minimum interval between full ticks, unless a heartbeat or election is due."""
DEADLINE_SLACK_SECONDS: Final = 0.001


class TickMixin(ProposalsMixin, FastElectionMixin, InterimLeaderMixin):
    """Combines the protocol mixins and orders their work."""

    _onTick: Any  # noqa: N815

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._is_apply_blocked = False
        self._next_full_tick_at = 0.0
        super().__init__(*arguments, **options)

    def tick(self) -> None:
        """Perform the work that is due and start a WAL sync, without blocking."""
        now = self.now()
        if now < self._next_full_tick_at and now < self._due_at:
            self.light_tick()
            self.maybe_send_read_round()
        else:
            self._next_full_tick_at = now + FULL_TICK_SECONDS
            self.send_greetings()
            self.maybe_start_pre_vote()
            self.expire_snapshot_transfers()
            self._onTick()
        self.complete_reads()
        self._SyncObj__raftLog.sync()

    def on_messages_delivered(self) -> None:
        """Start the WAL sync that the sender is waiting for, then process the consequences."""
        log = self._SyncObj__raftLog
        log.sync()
        self.make_progress(is_writing=log.is_writing)

    def make_progress(self, *, is_writing: bool = False) -> None:
        """Make progress after messages or a sync. With `is_writing`, another call will follow."""
        if self._SyncObj__raftState == LEADER:
            self._advance_commit()
        if not self._can_defer_tick(is_writing=is_writing):
            self._owner.driver.tick_now()

    def _can_defer_tick(self, *, is_writing: bool) -> bool:
        """Return whether all remaining work can wait without delaying a caller or an election.

        Heartbeats and their responses need no tick. A follower that is writing defers applying
        until the write is durable and acknowledged.
        """
        applied = self._SyncObj__raftLastApplied
        is_busy = self.is_paused or self._is_apply_blocked or self._pending_reads or self._proposals
        if is_busy or self._SyncObj__raftState == CANDIDATE:
            return False
        if self._SyncObj__raftState == LEADER:
            return self._SyncObj__raftCommitIndex == applied and not self._snapshot_transfers
        return (
            (is_writing or self._SyncObj__raftCommitIndex == applied)
            and self._SyncObj__raftLeader is not None
            and self._SyncObj__raftElectionDeadline > self._owner.driver.next_tick_at
        )

    @property
    def seconds_until_due(self) -> float:
        """Seconds until the next heartbeat or election; always positive."""
        # Deadlines are compared strictly, so wake just after them.
        return float(max(self._due_at - self.now(), 0.0)) + DEADLINE_SLACK_SECONDS

    @property
    def _due_at(self) -> float:
        """The monotonic time of the next heartbeat or election."""
        if self._SyncObj__raftState == LEADER:
            return self._SyncObj__newAppendEntriesTime
        return self._SyncObj__raftElectionDeadline
