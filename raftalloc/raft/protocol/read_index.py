"""Linearizable reads with the read index protocol (Raft dissertation, 6.4).

A leader may have been deposed without knowing it. A read therefore records the commit index, waits
for a majority to acknowledge messages sent after the read began, and then waits for that index to
be applied.

Each AppendEntries broadcast carries a round number, which responses echo. Reads that arrive during
a round share the next one, which starts as soon as the current one is confirmed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftalloc.raft.protocol.quorum import LEADER, Quorum

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(frozen=True, slots=True)
class _Reader:
    """A waiting read. `round` is the first round that can confirm it."""

    round: int
    term: int
    index: int
    answer: Callable[[int, Exception | None], None]


class Reading(Quorum):
    """Confirms leadership before serving reads."""

    _SyncObj__raftLastApplied: int

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._round = 0
        self._echoes: dict[Any, int] = {}
        self._readers: list[_Reader] = []
        super().__init__(*arguments, **options)

    def read(self, answer: Callable[[int, Exception | None], None]) -> None:
        """Call back with an applied index that covers all previously acknowledged writes.

        Requires a leader that has committed an entry of its own term. The callback receives an
        error if leadership is lost first.
        """
        term, index = self._SyncObj__raftCurrentTerm, self._SyncObj__raftCommitIndex
        self._readers.append(_Reader(self._round + 1, term, index, answer))
        if self._is_majority(self._with_itself(())):
            self._round += 1  # the sole voter confirms its own round
            self.serve_readers()

    def why_no_lead(self) -> Exception:
        """Build the error for a read interrupted by loss of leadership."""
        raise NotImplementedError

    def send_for_readers(self) -> None:
        """Start a round if a read needs one and none is in flight."""
        if (
            self._readers
            and self._SyncObj__raftState == LEADER
            and self._readers[-1].round > self._round
            and self._confirmed_round() >= self._round
        ):
            self._SyncObj__sendAppendEntries()

    def begin_round(self) -> None:
        """Start a new round, which can confirm all reads registered so far."""
        self._round += 1

    def _heard_round(self, node: Any, number: int) -> None:
        """Record that `node` accepted our leadership in this round."""
        if self._echoes.get(node, 0) < number <= self._round:
            self._echoes[node] = number
            if self._readers:
                self.serve_readers()

    def _confirmed_round(self) -> int:
        """Return the latest round that a majority has acknowledged."""
        rounds = sorted(
            self._echoes.get(node, 0) for node in self._SyncObj__otherNodes if self._is_voter(node)
        )
        if self._is_voter_itself():
            rounds.append(self._round)
        return rounds[(len(rounds) - 1) // 2] if rounds else 0

    def serve_readers(self) -> None:
        """Complete reads that are confirmed and applied, or fail them if leadership was lost."""
        if not self._readers:
            return
        readers, self._readers = self._readers, []
        leads = self._SyncObj__raftState == LEADER
        term, applied = self._SyncObj__raftCurrentTerm, self._SyncObj__raftLastApplied
        confirmed = self._confirmed_round() if leads else 0
        for reader in readers:
            if not leads or reader.term != term:
                reader.answer(0, self.why_no_lead())
            elif reader.round <= confirmed and reader.index <= applied:
                reader.answer(reader.index, None)
            else:
                self._readers.append(reader)
