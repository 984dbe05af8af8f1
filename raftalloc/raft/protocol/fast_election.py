"""Shorten the election timeout when the connection to the leader closes.

A crashed process closes its connections long before an election timeout expires. A follower that
sees this waits only a fifth of a timeout: long enough for a live leader to reconnect, and random
enough to make split votes rare.

Pre-vote still applies, so a single broken connection does not start a new term while a majority can
reach the leader.
"""

from __future__ import annotations

from typing import Any, Final

from raftalloc.raft.protocol.handlers import Handlers, Message
from raftalloc.raft.protocol.quorum import FOLLOWER

SHARE: Final = 0.2
"""Fraction of the randomized election timeout: 60 to 120 ms with the default settings."""


class Orphaned(Handlers):
    """Campaigns early after losing the connection to the leader."""

    def link_lost(self, node: Any) -> None:
        """Advance the election deadline if `node` is the leader. The caller must then tick."""
        if (
            node == self._SyncObj__raftLeader
            and self._SyncObj__raftState == FOLLOWER
            and not self._SyncObj__transferInProgress
        ):
            self._heard_at = float("-inf")
            soon = self._soon()
            self._SyncObj__raftElectionDeadline = min(self._SyncObj__raftElectionDeadline, soon)

    def _on_pre_vote_asked(self, node: Any, message: Message) -> None:
        """Let an up-to-date candidate go first, to avoid a split vote."""
        super()._on_pre_vote_asked(node, message)
        if self._SyncObj__raftState == FOLLOWER and self._has_all_of_ours(message):
            later = max(self._SyncObj__raftElectionDeadline, self._soon())
            self._SyncObj__raftElectionDeadline = later

    def _soon(self) -> float:
        return self.now() + SHARE * self._SyncObj__generateRaftTimeout()
