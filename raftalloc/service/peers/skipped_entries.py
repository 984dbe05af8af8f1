"""Agree on skipping a log entry that no replica can apply (docs/troubleshooting.md).

An operator marks the entry with `raftalloc log skip` on a majority of replicas while they are
stopped. Replicas gossip their marks and skip an entry only once a majority has marked it. Until
then a marked replica waits, so it serves nothing that the others could contradict. Unmarked
replicas adopt the majority's mark, and one that previously failed on the entry waits briefly for
gossip before retrying it.

An entry that a majority has applied can no longer be skipped. A replica that has it marked anyway
stops, because it can neither skip the entry nor undo the mark.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.errors import DataDirectoryError
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sized

    from raftalloc.ports import Clock

logger = get_logger(__name__)

HOLD_SECONDS: Final = 6.0
"""Time to wait for gossip, sent once a second, before retrying an entry that failed."""
SKIPS_MAX: Final = 64


class SkippingLog(Protocol):
    """The part of the Raft member that `SkipCoordinator` needs."""

    @property
    def skips(self) -> Mapping[int, str]:
        """Skip reasons by log index."""

    @property
    def first_index(self) -> int:
        """Index at which the log starts, even if empty; 0 if it is not open."""

    @property
    def members(self) -> Sized:
        """The cluster membership known to this replica."""

    def learn_skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Mark an entry as skipped in the local log."""


class SkipCoordinator:
    """Tracks local and peer skip marks. Use only from the event loop."""

    def __init__(
        self, *, clock: Clock, stopped_at: int, applied_index: Callable[[], int] = lambda: 0
    ) -> None:
        """Create a coordinator.

        `stopped_at` is the index that failed in the previous run, or 0. `applied_index` returns the
        last index in the state; entries up to it are never decided again.
        """
        self._clock = clock
        self._applied_index = applied_index
        self.blocked_index = 0
        """Index of a locally marked entry that is waiting for a majority, or 0."""
        self._held_index = stopped_at
        self._held_until: float | None = None
        self._log: SkippingLog | None = None
        self._peer_marks: dict[int, dict[str, str]] = {}
        self._peer_applied: dict[str, range] = {}

    def attach(self, log: SkippingLog) -> None:
        """Attach this replica's Raft log."""
        self._log = log

    def cluster_size(self) -> int:
        """Return the number of known cluster members."""
        return 1 if self._log is None else len(self._log.members)

    def local_marks(self) -> dict[int, str]:
        """Return the newest `SKIPS_MAX` marks in the local log."""
        skips = {} if self._log is None else self._log.skips
        return {index: skips[index] for index in sorted(skips)[-SKIPS_MAX:]}

    def first_index(self) -> int:
        """Return the first index of the local log. Earlier marks have been compacted away."""
        return 0 if self._log is None else self._log.first_index

    def peers_skipping(self, index: int) -> list[str]:
        """Return the peers known to have marked an entry."""
        return sorted(self._peer_marks.get(index, ()))

    def receive(self, replica_id: str, skips: Mapping[int, str], applied: range = range(0)) -> None:
        """Record a peer's marks.

        `applied` is the range in both the peer's log and its state; it skipped no other entry
        there.
        """
        self._peer_applied[replica_id] = applied
        for index, reason in skips.items():
            if index not in self._peer_marks and len(self._peer_marks) >= SKIPS_MAX:
                del self._peer_marks[min(self._peer_marks)]
            self._peer_marks.setdefault(index, {})[replica_id] = reason
        self.adopt_majority_marks()

    def _is_agreed(self, index: int) -> bool:
        """Return whether a majority, including this replica, has marked the entry."""
        agreed = 2 * (1 + len(self._peer_marks.get(index, ()))) > self.cluster_size()
        if agreed:
            self.blocked_index = 0
            return True
        self._check_not_applied(index)
        if self.blocked_index != index:
            self.blocked_index = index
            logger.warning(
                "apply is paused: entry is marked as skipped here but not by a majority; "
                "skip it on another replica too",
                index=index,
                skipping=self.peers_skipping(index),
            )
        return False

    def _check_not_applied(self, index: int) -> None:
        """Raise `DataDirectoryError` if a majority has applied a locally marked entry."""
        skipping = self.peers_skipping(index)
        applied = [
            name
            for name, indices in sorted(self._peer_applied.items())
            if index in indices and name not in skipping
        ]
        if 2 * len(applied) > self.cluster_size():
            raise DataDirectoryError(
                f"entry {index} is marked as skipped in this replica's Raft log, but {', '.join(applied)} have "
                "already applied it, so it is too late to skip; move this replica's data directory away, "
                "restart it empty and rejoin it (raftalloc replica replace)"
            )

    def adopt_majority_marks(self) -> None:
        """Adopt marks held by a majority once their entries are in the local log."""
        log = self._log
        if log is None or not self._peer_marks:
            return
        for index, reasons in self._peer_marks.items():
            if 2 * len(reasons) > self.cluster_size() and index not in log.skips:
                name = min(reasons)
                if log.learn_skip(index, self._clock.wall_ms(), f"as {name}: {reasons[name]}"):
                    logger.warning(
                        "skipping entry marked by a majority", index=index, replicas=len(reasons)
                    )

    def may_apply(self, index: int) -> bool:
        """Return whether to proceed with an entry, or False while waiting for peers' marks.

        Raises `DataDirectoryError` if it is marked locally but a majority has applied it.
        """
        if self._log is not None and index in self._log.skips:
            return index <= self._applied_index() or self._is_agreed(index)
        if index != self._held_index:
            return True
        now = self._clock.monotonic()
        if self._held_until is None:
            logger.warning(
                "entry failed in the previous run; waiting for peers before retrying", index=index
            )
            self._held_until = now + HOLD_SECONDS
        if now < self._held_until:
            return False
        self._held_index = 0
        return True
