"""Leading without a state, for a moment: what a replica does whose log nobody else can do without.

A replica that has lost its state cannot serve, so it does not stand for election (installing.py). Yet its log may be
the longest of those that are left, and then nobody else is elected either: it has to refuse them all, since what they
lack may have been acknowledged. So when it has refused somebody for that, and hears no leader, it stands itself. It
applies nothing, and so serves nobody; it hands its log on, and then the lead to the first that has all of it.

Nothing of this bends a rule of Raft: it is elected like any other, by those whose log it has (Raft 5.4.1).
"""

from __future__ import annotations

from typing import Any, Final

from raftalloc.raft.protocol.handlers import Message
from raftalloc.raft.protocol.quorum import FOLLOWER, LEADER
from raftalloc.raft.protocol.snapshot_install import Installing

NEEDED_ELECTIONS: Final = 4
"""It stands, or leads, for so many of the longest elections after it has refused somebody; then others have a go."""


class Caretaking(Installing):
    """The part of a SyncObj that leads for others. See Sending."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        """Takes what SyncObj takes."""
        self._needed_until = float("-inf")
        super().__init__(*arguments, **options)

    def _on_pre_vote_asked(self, node: Any, message: Message) -> None:
        """See Handlers. Who asks has a state, and could go on from our log."""
        super()._on_pre_vote_asked(node, message)
        if (
            self._is_stateless
            and message["term"] > self._SyncObj__raftCurrentTerm
            and message["last_log_index"] >= self._SyncObj__raftLog.first_index - 1
            and not self._has_all_of_ours(message)
            and not self._hears_leader()
        ):
            self._needed_until = self.now() + NEEDED_ELECTIONS * self.conf.raftMaxTimeout

    def _may_stand_paused(self) -> bool:
        """See Installing."""
        return self._is_stateless and self.now() < self._needed_until

    @property
    def _is_stateless(self) -> bool:
        """Whether the state is lost, and none is on its way."""
        return bool(self._wants and not self._installing)

    def look_after_members(self) -> None:
        """See Seating. Who leads for others changes nothing: it goes as soon as it can."""
        if self._SyncObj__raftState != LEADER or not self._wants:
            super().look_after_members()
        elif self.hand_over() or self.now() >= self._needed_until:
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._put_off_election()
