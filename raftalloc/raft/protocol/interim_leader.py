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
from raftalloc.raft.protocol.snapshot_install import SnapshotInstallMixin

INTERIM_ELECTION_TIMEOUTS: Final = 4
"""Time allowed for campaigning and leading after a denial, in maximum election timeouts."""


class InterimLeaderMixin(SnapshotInstallMixin):
    """Leads without a state until another voter has the whole log."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._interim_until = float("-inf")
        super().__init__(*arguments, **options)

    def _on_pre_vote_request(self, node: Any, message: Message) -> None:
        """Allow campaigning if the denied candidate could catch up from our log."""
        super()._on_pre_vote_request(node, message)
        if (
            self._is_stateless
            and message["term"] > self._SyncObj__raftCurrentTerm
            and message["last_log_index"] >= self._SyncObj__raftLog.first_index - 1
            and not self._is_candidate_up_to_date(message)
            and not self._has_active_leader()
        ):
            self._interim_until = self.now() + INTERIM_ELECTION_TIMEOUTS * self.conf.raftMaxTimeout

    def _can_campaign_while_paused(self) -> bool:
        return self._is_stateless and self.now() < self._interim_until

    @property
    def _is_stateless(self) -> bool:
        """Whether the state is lost and no snapshot is being installed."""
        return bool(self._needed_snapshot_index and not self._installing_index)

    def reconcile_membership(self) -> None:
        """Step down as soon as possible if interim leader, making no membership changes."""
        if self._SyncObj__raftState != LEADER or not self._needed_snapshot_index:
            super().reconcile_membership()
        elif self.send_timeout_now() or self.now() >= self._interim_until:
            self._SyncObj__setState(FOLLOWER)
            self._SyncObj__raftLeader = None
            self._reset_election_timeout()
