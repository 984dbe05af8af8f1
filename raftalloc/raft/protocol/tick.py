"""When a replica does what: at once what somebody waits for, and the rest when time calls for it.

One entry alone passes through three processes, each of which wakes up for it a few times. So whatever wakes one does
all that follows from it, and nothing else: a message is written to the disk before anything is applied, an answer that
makes a majority commits, applies and answers in the same callback, and one that does not costs no turn.
"""

from __future__ import annotations

from typing import Any, Final

from raftalloc.raft.protocol.fast_election import Orphaned
from raftalloc.raft.protocol.interim_leader import Caretaking
from raftalloc.raft.protocol.proposals import Proposing
from raftalloc.raft.protocol.quorum import CANDIDATE, LEADER

LOOK_SECONDS: Final = 0.01
"""Between two looks at what only time brings about, unless something of it is due."""
DUE_BEHIND_SECONDS: Final = 0.001


class Turning(Proposing, Orphaned, Caretaking):
    """The part of a SyncObj that takes turns. Names beginning with `_SyncObj__` are pysyncobj's own."""

    _onTick: Any  # noqa: N815

    def __init__(self, *arguments: Any, **options: Any) -> None:
        """Takes what SyncObj takes."""
        self._is_held = False
        self._look_at = 0.0
        super().__init__(*arguments, **options)

    def tick(self) -> None:
        """Let it do what is due, without waiting; have written what it wants to be written.

        What only time brings about is looked at when it is due, and else every LOOK_SECONDS.
        """
        now = self.now()
        if now < self._look_at and now < self._due_at:
            self.take_step()
            self.send_for_readers()
        else:
            self._look_at = now + LOOK_SECONDS
            self.greet()
            self.ask_before_standing()
            self.sweep()
            self._onTick()
        self.serve_readers()
        self._SyncObj__raftLog.sync()

    def on_heard(self) -> None:
        """Messages have come: the disk first, for which who sent them waits."""
        log = self._SyncObj__raftLog
        log.sync()
        self.go_on(is_writing=log.is_writing)

    def go_on(self, *, is_writing: bool = False) -> None:
        """Do what follows from what was heard, or is durable by now. is_writing: this is called again after that."""
        if self._SyncObj__raftState == LEADER:
            self._commit()
        if not self._is_calm(is_writing=is_writing):
            self._owner.driver.turn_now()

    def _is_calm(self, *, is_writing: bool) -> bool:
        """Whether what was heard may wait for the next turn: nobody waits for what that would do.

        So a heartbeat and its answer cost no turn, and a follower applies when what it writes is durable, and answered.
        A turn that is due before, for an election say, is not waited for.
        """
        applied = self._SyncObj__raftLastApplied
        is_busy = self.is_paused or self._is_held or self._readers or self._proposed
        if is_busy or self._SyncObj__raftState == CANDIDATE:
            return False
        if self._SyncObj__raftState == LEADER:
            return self._SyncObj__raftCommitIndex == applied and not self._offers
        return (
            (is_writing or self._SyncObj__raftCommitIndex == applied)
            and self._SyncObj__raftLeader is not None
            and self._SyncObj__raftElectionDeadline > self._owner.driver.next_turn_at
        )

    @property
    def due_in(self) -> float:
        """Seconds until the next heartbeat or election is due, more than 0."""
        # What is due at this very moment is done behind it.
        return float(max(self._due_at - self.now(), 0.0)) + DUE_BEHIND_SECONDS

    @property
    def _due_at(self) -> float:
        """When the next heartbeat or election is."""
        if self._SyncObj__raftState == LEADER:
            return self._SyncObj__newAppendEntriesTime
        return self._SyncObj__raftElectionDeadline
