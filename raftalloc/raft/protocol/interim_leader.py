"""Interim leadership for a replica that has lost its state but holds the longest log.

Such a replica cannot serve, so it normally does not campaign. But it must deny votes to candidates
with shorter logs, which can leave no replica electable. After denying a pre-vote for that reason
with no active leader, it campaigns itself. As leader it applies nothing, replicates its log and
transfers leadership to the first voter that catches up.

The election follows the normal rules (Raft paper, 5.4.1).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.applier import Applier
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal

INTERIM_ELECTION_TIMEOUTS: Final = 4
"""Time allowed for campaigning and leading after a denial, in maximum election timeouts."""


class InterimLeader:
    """Leads without a state until another voter has the whole log."""

    def __init__(self, raft: Adapter, journal: Journal, applier: Applier) -> None:
        self._raft = raft
        self._journal = journal
        self._applier = applier
        self._until = float("-inf")

    def may_lead(self) -> bool:
        """Return whether this replica has a state to serve from (S8), or is needed without one."""
        applier = self._applier
        return not applier.is_paused or (applier.is_stateless and self._raft.now() < self._until)

    def on_outdated_candidate(self, request: Message) -> None:
        """Allow campaigning if the denied candidate could catch up from our log."""
        raft = self._raft
        if (
            self._applier.is_stateless
            and request["term"] > raft.term
            and request["last_log_index"] >= self._journal.first_index - 1
        ):
            self._until = raft.now() + INTERIM_ELECTION_TIMEOUTS * raft.election_max_seconds

    def hand_over(self) -> None:
        """Step down once a voter can take over, or the time is up."""
        if self._raft.transfer_leadership() or self._raft.now() >= self._until:
            self._raft.step_down()
