"""Linearizable reads with the read index protocol (Raft dissertation, 6.4).

A leader may have been deposed without knowing it. A read therefore records the commit index, waits
for a majority to acknowledge messages sent after the read began, and then waits for that index to
be applied.

Each AppendEntries broadcast carries a round number, which responses echo. Reads that arrive during
a round share the next one, which starts as soon as the current one is confirmed.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.configurations import Configurations


@dataclass(frozen=True, slots=True)
class _PendingRead:
    """A waiting read. `round` is the first round that can confirm it."""

    round: int
    term: int
    index: int
    callback: Callable[[int, Exception | None], None]


class ReadIndex:
    """Confirms leadership before serving reads.

    Attributes:
        round: The number of the latest broadcast.
        pending: The waiting reads, oldest first.
    """

    def __init__(
        self,
        raft: Adapter,
        configurations: Configurations,
        not_leader_error: Callable[[], Exception],
    ) -> None:
        self._raft = raft
        self._configurations = configurations
        self._not_leader_error = not_leader_error
        self._acked_rounds: dict[str, int] = {}
        self.round = 0
        self.pending: list[_PendingRead] = []
        configurations.on_peer_reset.append(self._forget)

    def read(self, callback: Callable[[int, Exception | None], None]) -> None:
        """Call back with an applied index that covers all previously acknowledged writes.

        Requires a leader that has committed an entry of its own term. The callback receives an
        error if leadership is lost first.
        """
        raft = self._raft
        self.pending.append(_PendingRead(self.round + 1, raft.term, raft.commit_index, callback))
        if self._configurations.is_quorum():
            self.begin_round()  # the sole voter confirms its own round
            self.complete()

    def needs_round(self) -> bool:
        """Return whether a read waits for a new round and none is in flight."""
        return (
            bool(self.pending)
            and self._raft.is_leader
            and self.pending[-1].round > self.round
            and self._confirmed_round() >= self.round
        )

    def begin_round(self) -> None:
        """Start a new round, which can confirm all reads registered so far."""
        self.round += 1
        self._acked_rounds[self._raft.self_node] = self.round

    def on_ack(self, node: Peer, number: int) -> None:
        """Record that `node` accepted our leadership in this round."""
        if self._acked_rounds.get(node, 0) < number <= self.round:
            self._acked_rounds[node] = number
            self.complete()

    def _confirmed_round(self) -> int:
        """Return the latest round that a majority has acknowledged: the lower median."""
        acked = self._acked_rounds
        rounds = sorted([acked.get(name, 0) for name in self._configurations.voter_ids])
        return rounds[(len(rounds) - 1) // 2]

    def complete(self) -> None:
        """Complete reads that are confirmed and applied, or fail them if leadership was lost."""
        if not self.pending:
            return
        reads = self.pending
        self.pending = []
        is_leader = self._raft.is_leader
        term = self._raft.term
        applied = self._raft.applied_index
        confirmed = self._confirmed_round() if is_leader else 0
        for read in reads:
            if not is_leader or read.term != term:
                read.callback(0, self._not_leader_error())
            elif read.round <= confirmed and read.index <= applied:
                read.callback(read.index, None)
            else:
                self.pending.append(read)

    def _forget(self, node: Peer) -> None:
        self._acked_rounds.pop(node, None)
