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

from raftalloc.raft.protocol.quorum import LEADER, QuorumMixin

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass(frozen=True, slots=True)
class _PendingRead:
    """A waiting read. `round` is the first round that can confirm it."""

    round: int
    term: int
    index: int
    callback: Callable[[int, Exception | None], None]


class ReadIndexMixin(QuorumMixin):
    """Confirms leadership before serving reads."""

    _SyncObj__raftLastApplied: int

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._round = 0
        self._acked_rounds: dict[Any, int] = {}
        self._pending_reads: list[_PendingRead] = []
        super().__init__(*arguments, **options)

    def read(self, callback: Callable[[int, Exception | None], None]) -> None:
        """Call back with an applied index that covers all previously acknowledged writes.

        Requires a leader that has committed an entry of its own term. The callback receives an
        error if leadership is lost first.
        """
        term, index = self._SyncObj__raftCurrentTerm, self._SyncObj__raftCommitIndex
        self._pending_reads.append(_PendingRead(self._round + 1, term, index, callback))
        if self._is_majority(self._count_voters_with_self(())):
            self._round += 1  # the sole voter confirms its own round
            self.complete_reads()

    def leadership_lost_error(self) -> Exception:
        """Build the error for a read interrupted by loss of leadership."""
        raise NotImplementedError

    def maybe_send_read_round(self) -> None:
        """Start a round if a read needs one and none is in flight."""
        if (
            self._pending_reads
            and self._SyncObj__raftState == LEADER
            and self._pending_reads[-1].round > self._round
            and self._confirmed_round() >= self._round
        ):
            self._SyncObj__sendAppendEntries()

    def begin_round(self) -> None:
        """Start a new round, which can confirm all reads registered so far."""
        self._round += 1

    def _on_round_ack(self, node: Any, number: int) -> None:
        """Record that `node` accepted our leadership in this round."""
        if self._acked_rounds.get(node, 0) < number <= self._round:
            self._acked_rounds[node] = number
            if self._pending_reads:
                self.complete_reads()

    def _confirmed_round(self) -> int:
        """Return the latest round that a majority has acknowledged."""
        rounds = sorted(
            self._acked_rounds.get(node, 0)
            for node in self._SyncObj__otherNodes
            if self._is_voter(node)
        )
        if self._is_self_voter():
            rounds.append(self._round)
        return rounds[(len(rounds) - 1) // 2] if rounds else 0

    def complete_reads(self) -> None:
        """Complete reads that are confirmed and applied, or fail them if leadership was lost."""
        if not self._pending_reads:
            return
        reads, self._pending_reads = self._pending_reads, []
        is_leader = self._SyncObj__raftState == LEADER
        term, applied = self._SyncObj__raftCurrentTerm, self._SyncObj__raftLastApplied
        confirmed = self._confirmed_round() if is_leader else 0
        for read in reads:
            if not is_leader or read.term != term:
                read.callback(0, self.leadership_lost_error())
            elif read.round <= confirmed and read.index <= applied:
                read.callback(read.index, None)
            else:
                self._pending_reads.append(read)
