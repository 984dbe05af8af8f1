"""Append all proposals received since the last tick as one batch.

This replaces pysyncobj's queue, which takes a lock and reads the clock for every command.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.raft.protocol.quorum import LEADER, QuorumMixin

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    ResultCallback = Callable[[Any, Exception | None], None]

PROPOSALS_MAX: Final = 100_000
"""Maximum number of proposals waiting for a tick."""


class ProposalsMixin(QuorumMixin):
    """Queues proposals and appends them to the leader's log."""

    _SyncObj__commandsWaitingCommit: dict[int, list[tuple[int, ResultCallback]]]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._proposals: list[tuple[bytes, ResultCallback]] = []
        super().__init__(*arguments, **options)

    def enqueue_proposal(self, command: bytes, callback: ResultCallback) -> bool:
        """Queue a proposal, or return False if full. `callback` receives (result, error)."""
        if len(self._proposals) >= PROPOSALS_MAX:
            return False
        self._proposals.append((command, callback))
        return True

    def flush_proposals(self) -> None:
        """Append and replicate queued proposals, or reject them if not the leader."""
        if not self._proposals:
            return
        proposals, self._proposals = self._proposals, []
        if self._SyncObj__raftState != LEADER:
            self.reject_proposals([callback for _, callback in proposals])
            return
        term, waiting = self._SyncObj__raftCurrentTerm, self._SyncObj__commandsWaitingCommit
        first = self._SyncObj__raftLog.extend([command for command, _ in proposals], term)
        for index, (_, callback) in enumerate(proposals, first):
            waiting[index] = [(term, callback)]
        self._SyncObj__sendAppendEntries()

    def reject_proposals(self, callbacks: Sequence[ResultCallback]) -> None:
        """Fail proposals that were not appended because this replica is not the leader."""
        raise NotImplementedError
