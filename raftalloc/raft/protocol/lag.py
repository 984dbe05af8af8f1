"""Measure how far this replica's state is behind the leader's.

Lag is a time, since an entry may hold one command or thousands. Each message from the leader
carries its commit index. Once that index is applied, the state is current as of the message's arrival.
"""

from collections import deque
from typing import TYPE_CHECKING, Final

from raftalloc.raft.wal.sync_meter import SYNCS_PER_RECORD, SyncMeter

if TYPE_CHECKING:
    from raftalloc.raft.protocol.adapter import Adapter

CURRENT_SECONDS: Final = 0.5
"""A replica has caught up once its lag is this small."""
BEHIND_SECONDS: Final = 2.0
"""It falls behind again only at this lag, so that its readiness does not flap."""
_SAMPLES_MAX: Final = 4_096
_NEVER: Final = float("-inf")


class LagMeter:
    """Compares the applied index with the commit indexes that leaders have reported."""

    def __init__(self, raft: Adapter, syncs: SyncMeter) -> None:
        self._raft = raft
        self._syncs = syncs
        self._unapplied: deque[tuple[int, float]] = deque()
        """Commit indexes, each with the last time at which it was reported."""
        self._current_at = _NEVER
        self._is_behind = False
        self.leader_commit_index = 0
        """The highest commit index that a leader has reported, which may be beyond this log."""

    def on_recovered(self) -> None:
        """Count the log's committed entries, whose age is unknown."""
        self._unapplied.append((self._raft.commit_index, _NEVER))

    def on_leader_commit(self, index: int) -> None:
        samples = self._unapplied
        index = self.leader_commit_index = max(index, self.leader_commit_index)
        if samples and (samples[-1][0] == index or len(samples) >= _SAMPLES_MAX):
            samples.pop()
        samples.append((index, self._raft.now()))

    def measure(self) -> float:
        """Return the lag in seconds, less the wait for a slow disk. It may be infinite."""
        samples = self._unapplied
        applied = self._raft.applied_index
        while samples and samples[0][0] <= applied:
            _, self._current_at = samples.popleft()
        lag = 0.0
        if samples:
            disk_seconds = SYNCS_PER_RECORD * self._syncs.typical_seconds
            lag = max(0.0, self._raft.now() - self._current_at - disk_seconds)
        self._is_behind = lag > (CURRENT_SECONDS if self._is_behind else BEHIND_SECONDS)
        return lag

    def is_behind(self) -> bool:
        """Return whether this replica must catch up before it can serve."""
        self.measure()
        return self._is_behind
