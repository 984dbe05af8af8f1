"""Notice a slow or hung disk. Raft goes on without such a replica, so nothing else shows it."""

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.raft.wal.sync_meter import SyncMeter
    from raftalloc.runtime.ports import Clock

WRITE_SECONDS_MAX: Final = 3.0
SNAPSHOT_SECONDS_MAX: Final = 60.0


class StallDetector:
    """Tracks the writes in progress. There are only a few at a time."""

    def __init__(self, clock: Clock) -> None:
        self.get_log_syncs: Callable[[], SyncMeter | None] = lambda: None
        self._clock = clock
        self._writes: dict[object, tuple[str, float, float]] = {}

    def begin(self, target: str, seconds_max: float = WRITE_SECONDS_MAX) -> object:
        """Record the start of a write to `target`, and return the key for `end`."""
        key = object()
        self._writes[key] = (target, self._clock.monotonic(), seconds_max)
        return key

    def end(self, key: object) -> None:
        del self._writes[key]

    @contextmanager
    def watch(self, target: str, seconds_max: float = WRITE_SECONDS_MAX) -> Iterator[None]:
        key = self.begin(target, seconds_max)
        try:
            yield
        finally:
            self.end(key)

    @property
    def problem(self) -> str:
        """The oldest overdue write, or ""."""
        for target, started, seconds_max in self._writes.values():
            seconds = self._clock.monotonic() - started
            if seconds > seconds_max and seconds > seconds_max + self.allowance_seconds():
                return f"the disk has not finished a write to the {target} for {seconds:.0f} s"
        return ""

    @property
    def slowness(self) -> str:
        """A description of a disk that works slowly, or ""."""
        syncs = self.get_log_syncs()
        if syncs is None or not syncs.is_slow:
            return ""
        return f"the disk is slow: a write to the Raft log takes {syncs.typical_seconds:.1f} s"

    def allowance_seconds(self) -> float:
        syncs = self.get_log_syncs()
        return 0.0 if syncs is None else syncs.allowance_seconds
