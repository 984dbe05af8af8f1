"""Append all proposals received since the last tick as one batch.

This replaces pysyncobj's queue, which takes a lock and reads the clock for every command.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.raft.protocol.quorum import LEADER, Quorum

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Answer = Callable[[Any, Exception | None], None]

PROPOSALS_MAX: Final = 100_000
"""Maximum number of proposals waiting for a tick."""


class Proposing(Quorum):
    """Queues proposals and appends them to the leader's log."""

    _SyncObj__commandsWaitingCommit: dict[int, list[tuple[int, Answer]]]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._proposed: list[tuple[bytes, Answer]] = []
        super().__init__(*arguments, **options)

    def put_in_line(self, command: bytes, answer: Answer) -> bool:
        """Queue a proposal, or return False if full. `callback` receives (result, error)."""
        if len(self._proposed) >= PROPOSALS_MAX:
            return False
        self._proposed.append((command, answer))
        return True

    def take_commands(self) -> None:
        """Append and replicate queued proposals, or reject them if not the leader."""
        if not self._proposed:
            return
        proposed, self._proposed = self._proposed, []
        if self._SyncObj__raftState != LEADER:
            self.refuse([answer for _, answer in proposed])
            return
        term, waiting = self._SyncObj__raftCurrentTerm, self._SyncObj__commandsWaitingCommit
        first = self._SyncObj__raftLog.extend([command for command, _ in proposed], term)
        for index, (_, answer) in enumerate(proposed, first):
            waiting[index] = [(term, answer)]
        self._SyncObj__sendAppendEntries()

    def refuse(self, answers: Sequence[Answer]) -> None:
        """Fail proposals that were not appended because this replica is not the leader."""
        raise NotImplementedError
