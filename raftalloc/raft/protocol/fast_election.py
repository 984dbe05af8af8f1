"""Shorten the election timeout when the connection to the leader closes.

A crashed process closes its connections long before an election timeout expires. A follower that
sees this waits only a fifth of a timeout: long enough for a live leader to reconnect, and random
enough to make split votes rare.

Pre-vote still applies, so a single broken connection does not start a new term while a majority can
reach the leader.
"""

from __future__ import annotations

from typing import Any, Final

from raftalloc.raft.protocol.handlers import HandlersMixin, Message
from raftalloc.raft.protocol.quorum import FOLLOWER

TIMEOUT_FRACTION: Final = 0.2
"""Fraction of the randomized election timeout: 60 to 120 ms with the default settings."""


class FastElectionMixin(HandlersMixin):
    """Campaigns early after losing the connection to the leader."""

    def on_connection_lost(self, node: Any) -> None:
        """Advance the election deadline if `node` is the leader. The caller must then tick."""
        if (
            node == self._SyncObj__raftLeader
            and self._SyncObj__raftState == FOLLOWER
            and not self._SyncObj__transferInProgress
        ):
            self._leader_contact_at = float("-inf")
            deadline = self._fast_election_deadline()
            self._SyncObj__raftElectionDeadline = min(self._SyncObj__raftElectionDeadline, deadline)

    def _on_pre_vote_request(self, node: Any, message: Message) -> None:
        """Let an up-to-date candidate go first, to avoid a split vote."""
        super()._on_pre_vote_request(node, message)
        if self._SyncObj__raftState == FOLLOWER and self._is_candidate_up_to_date(message):
            deadline = max(self._SyncObj__raftElectionDeadline, self._fast_election_deadline())
            self._SyncObj__raftElectionDeadline = deadline

    def _fast_election_deadline(self) -> float:
        return self.now() + TIMEOUT_FRACTION * self._SyncObj__generateRaftTimeout()
