"""Agree on skipping a log entry that no replica can apply (docs/troubleshooting.md).

An operator marks the entry with `raftalloc log skip` on a majority of replicas while they are
stopped. Replicas gossip their marks and skip an entry only once a majority has marked it. Until
then a marked replica waits, so it serves nothing that the others could contradict. Unmarked
replicas adopt the majority's mark, and one that previously failed on the entry waits briefly for
gossip before retrying it.

An entry that a majority has applied can no longer be skipped. A replica that has it marked anyway
stops, because it can neither skip the entry nor undo the mark.

A *pause mark* also starts recovery mode at the skipped entry. A replica makes one itself when
`recovery.pause_at` names the entry at which it stopped. Pause marks and plain marks never count
towards the same majority. Once a pause has taken effect it is part of the replicated state, so the
report of a single peer is enough for a replica that catches up later.

During a pause, budgets are charged and renewed but preempt nothing. Rate limits serve calls, but
holds do not expire and breakers do not recover. Every replica must run 0.3.0 or later.
"""

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from raftalloc.core.model.cluster.recovery import PAUSE_PREFIX
from raftalloc.errors import DataDirectoryError
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence, Sized

    from raftalloc.runtime.ports import Clock

logger = get_logger(__name__)

HOLD_SECONDS: Final = 6.0
"""Time to wait for gossip, sent once a second, before retrying an entry that failed."""
LISTEN_SECONDS: Final = 3.0
"""Time to wait for silent peers before making a pause mark, which cannot be undone."""
SKIPS_MAX: Final = 64


def is_pause(reason: str) -> bool:
    """Return whether a mark's reason makes it a pause mark."""
    return reason.startswith(PAUSE_PREFIX)


class PauseReport(NamedTuple):
    """A replica's gossip about recovery mode.

    Attributes:
        applied_index: The last index in its state.
        requested: Its `recovery.pause_at`, or 0.
        marked: The entries that have a pause mark in its log.
        completed: The entries that a pause has replaced in its state.
    """

    applied_index: int = 0
    requested: int = 0
    marked: Sequence[int] = ()
    completed: Sequence[int] = ()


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
        self,
        *,
        clock: Clock,
        stopped_at: int,
        applied_index: Callable[[], int] = lambda: 0,
        pause_at: int = 0,
        paused_entries: Callable[[], Sequence[int]] = tuple,
    ) -> None:
        """Create a coordinator.

        `stopped_at` is the index that failed in the previous run, or 0. `applied_index` returns the
        last index in the state; entries up to it are never decided again. `pause_at` is the entry at
        which the operator wants recovery mode, and `paused_entries` returns those where it began.
        """
        self._clock = clock
        self._applied_index = applied_index
        self.blocked_index = 0
        """Index of a locally marked entry that is waiting for a majority, or 0."""
        self._stopped_at = stopped_at
        self._pause_at = pause_at
        self._paused_entries = paused_entries
        self._held_index = 0
        self._held_since = 0.0
        self._logged_obstacle = ""
        self._peer_reports: dict[str, PauseReport | None] = {}
        self._suspects = self._find_suspects()
        self._log: SkippingLog | None = None
        self._peer_marks: dict[int, dict[str, str]] = {}
        self._peer_applied: dict[str, range] = {}

    def attach(self, log: SkippingLog) -> None:
        """Attach this replica's Raft log."""
        self._log = log
        if self._pause_at and not self._applied_index() < self._pause_at == self._stopped_at:
            logger.warning(
                "recovery.pause_at does not name an entry that stops this replica; "
                "it has no effect unless that entry stops another replica",
                pause_at=self._pause_at,
                last_stopped_at=self._stopped_at,
            )

    def cluster_size(self) -> int:
        """Return the number of known cluster members."""
        return 1 if self._log is None else len(self._log.members)

    def local_marks(self, *, pauses: bool = False) -> dict[int, str]:
        """Return the newest `SKIPS_MAX` plain marks, or pause marks, in the local log."""
        skips = {} if self._log is None else self._log.skips
        indexes = sorted(index for index in skips if is_pause(skips[index]) == pauses)
        return {index: skips[index] for index in indexes[-SKIPS_MAX:]}

    def pauses_at(self, index: int) -> bool:
        """Return whether the local log has a pause mark for an entry."""
        return self._log is not None and is_pause(self._log.skips.get(index, ""))

    def pause_report(self) -> PauseReport:
        marked = list(self.local_marks(pauses=True))
        return PauseReport(self._applied_index(), self._pause_at, marked, self._paused_entries())

    def receive_pause_report(self, replica_id: str, report: PauseReport | None) -> None:
        """Record a peer's report. None means that its version has no recovery mode."""
        self._peer_reports[replica_id] = report
        self._suspects = self._find_suspects()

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
        if self.pauses_at(index):
            agreed = self._is_pause_agreed(index, own_marks=1)
        else:
            agreed = 2 * (1 + len(self._peer_marks.get(index, ()))) > self.cluster_size()
        if agreed:
            self.blocked_index = 0
            return True
        self._check_not_applied(index)
        if self.blocked_index != index:
            self.blocked_index = index
            logger.warning(
                "apply is paused: entry is marked as skipped here but not by a majority; "
                "mark it in the same way on another replica",
                index=index,
                recovery_mode=self.pauses_at(index),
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
            is_missing = index not in log.skips or self.pauses_at(index)
            if is_missing and 2 * len(reasons) > self.cluster_size():
                name = min(reasons)
                if log.learn_skip(index, self._clock.wall_ms(), f"as {name}: {reasons[name]}"):
                    logger.warning(
                        "skipping entry marked by a majority", index=index, replicas=len(reasons)
                    )

    def may_apply(self, index: int) -> bool:
        """Return whether to proceed with an entry, or False while waiting for peers' marks.

        Raises `DataDirectoryError` if it is marked locally but a majority has applied it.
        """
        log = self._log
        if log is None or index <= self._applied_index():
            return True
        if index not in log.skips and index not in self._suspects:
            self.blocked_index = 0  # A snapshot may have replaced the entry that was blocked.
            return True
        if index != self._held_index:
            self._held_index, self._held_since = index, self._clock.monotonic()
            logger.warning("entry is reported to fail; waiting for the peers' marks", index=index)
        waited = self._clock.monotonic() - self._held_since
        if not self.pauses_at(index):
            if self._is_pause_agreed(index, own_marks=0):
                log.learn_skip(index, self._clock.wall_ms(), f"{PAUSE_PREFIX}as a majority")
            elif index not in log.skips and self._should_request_pause(index, waited):
                log.learn_skip(index, self._clock.wall_ms(), f"{PAUSE_PREFIX}recovery.pause_at")
        if index in log.skips:
            return self._is_agreed(index)
        return waited >= HOLD_SECONDS or self.cluster_size() == 1

    def _reports(self) -> list[PauseReport]:
        return [report for report in self._peer_reports.values() if report is not None]

    def _find_suspects(self) -> set[int]:
        """Return the entries on which this replica failed, or at which any replica wants to pause."""
        suspects = {self._stopped_at, self._pause_at}
        for report in self._reports():
            suspects.update((report.requested, *report.marked, *report.completed))
        return suspects

    def _should_request_pause(self, index: int, waited: float) -> bool:
        """Require a recorded failure, so that a mistyped index cannot discard a good entry."""
        has_failed = index == self._stopped_at or any(index in r.marked for r in self._reports())
        has_listened = (
            len(self._peer_reports) + 1 >= self.cluster_size() or waited >= LISTEN_SECONDS
        )
        return index == self._pause_at and has_failed and has_listened and self._may_pause(index)

    def _is_pause_agreed(self, index: int, *, own_marks: int) -> bool:
        if any(index in report.completed for report in self._reports()):
            return True
        marks = own_marks + sum(index in report.marked for report in self._reports())
        return 2 * marks > self.cluster_size() and self._may_pause(index)

    def _may_pause(self, index: int) -> bool:
        """Return False, and log why, if a peer could not follow a pause at this entry."""
        for name, report in self._peer_reports.items():
            if report is None:
                obstacle = f"{name} runs a version without recovery mode; upgrade it"
            elif report.applied_index >= index:
                obstacle = (
                    f"{name} has applied the entry, so it may have been acknowledged; "
                    f"restore the cluster from the data directory of {name}"
                )
            else:
                continue
            if obstacle != self._logged_obstacle:
                self._logged_obstacle = obstacle
                logger.error("cannot enter recovery mode", index=index, why=obstacle)
            return False
        return True
