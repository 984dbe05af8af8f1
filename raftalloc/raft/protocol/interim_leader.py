"""Interim leadership for a replica that cannot serve yet, because it lags or has lost its state.

Such a replica lets the others campaign. But it must deny votes to candidates with shorter logs,
which can leave no replica electable. After denying a pre-vote for that reason with no active
leader, it campaigns itself. A lagging replica also does so if no other has won after a while.
As leader it replicates its log, and transfers leadership to the first voter that can serve.

The election follows the normal rules (Raft paper, 5.4.1).
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.applier import Applier
    from raftalloc.raft.protocol.lag import LagMeter
    from raftalloc.raft.protocol.successors import Successors
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal

INTERIM_ELECTION_TIMEOUTS: Final = 4
"""Time allowed for campaigning and leading after a denial, in maximum election timeouts."""
LAGGING_TIMEOUTS: Final = 3
"""The election timeouts that a lagging replica leaves to the others."""


class InterimLeader:
    """Leads only until another voter can."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        applier: Applier,
        lag: LagMeter,
        successors: Successors,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._applier = applier
        self._lag = lag
        self._successors = successors
        self._until = float("-inf")

    def may_lead(self, timeouts: int) -> bool:
        """Return whether this replica can serve (S8), or is needed after so many election timeouts."""
        is_needed = self._raft.now() < self._until
        if self._applier.is_paused:
            return self._applier.is_stateless and is_needed
        return is_needed or timeouts > LAGGING_TIMEOUTS or not self._lag.is_behind()

    def on_outdated_candidate(self, request: Message) -> None:
        """Allow campaigning if the denied candidate could catch up from our log."""
        raft = self._raft
        if (
            (self._applier.is_stateless or self._lag.is_behind())
            and request["term"] > raft.term
            and request["last_log_index"] >= self._journal.first_index - 1
        ):
            seconds = INTERIM_ELECTION_TIMEOUTS * raft.election_max_seconds
            self._until = raft.now() + seconds + self._journal.syncs.allowance_seconds
            if not self._applier.is_paused:
                raft.election_deadline = 0

    def hand_over(self) -> None:
        """Step down if another voter can serve sooner. Without a state, also do so when time is up."""
        raft = self._raft
        if self._applier.needed_snapshot_index:
            is_done = self._successors.request_any_campaign() or raft.now() >= self._until
        else:
            is_done = self._lag.is_behind() and self._successors.request_campaign()
        if is_done:
            self._until = float("-inf")
            raft.step_down()
