"""Interim leadership for a replica that has lost its state but holds the longest log.

Such a replica cannot serve, so it normally does not campaign. But it must deny votes to candidates
with shorter logs, which can leave no replica electable. After denying a pre-vote for that reason
with no active leader, it campaigns itself. As leader it applies nothing, replicates its log and
transfers leadership to the first voter that catches up.

The election follows the normal rules (Raft paper, 5.4.1).
"""

from __future__ import annotations

from typing import Any, Final

from raftalloc.raft.protocol.handlers import Message
from raftalloc.raft.protocol.quorum import FOLLOWER, LEADER
from raftalloc.raft.protocol.snapshot_install import Installing

NEEDED_ELECTIONS: Final = 4
"""Time allowed for campaigning and leading after a denial, in maximum election timeouts."""


class Caretaking(Installing):
    """Leads without a state until another voter has the whole log."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._needed_until = float("-inf")
        super().__init__(*arguments, **options)

    def _on_pre_vote_asked(self, node: Any, message: Message) -> None:
        """Allow campaigning if the denied candidate could catch up from our log."""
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
        return self._is_stateless and self.now() < self._needed_until

    @property
    def _is_stateless(self) -> bool:
        """Whether the state is lost and no snapshot is being installed."""
        return bool(self._wants and not self._installing)

    def look_after_members(self) -> None:
        """Step down as soon as possible if interim leader, making no membership changes."""
        if self._SyncObj__raftState != LEADER or not self._wants:
            super().look_after_members()
        elif self.hand_over() or self.now() >= self._needed_until:
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._put_off_election()
