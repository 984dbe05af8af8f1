"""The record that every trace format is converted to."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX, Vector
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.rows import Row

DEFAULT_USER: Final = "trace"
_NO_LIMIT: Final = ("", "-1", "-1.0", "-1.00", "unlimited", "partition_limit")


@dataclass(frozen=True, slots=True)
class Task:
    """One row: `count` identical tasks of a job.

    Times are in ms on the trace's clock, and a `duration_ms` of 0 means that the task never ends.
    `demand` is in canonical units and is empty if the trace recorded none. `gang` marks a parallel job,
    whose tasks always start together. `limit_ms` is the user's time limit, or 0 for none. The scheduler is
    told the real duration, unless `uses_limit` is set.
    """

    line: int
    job_id: str
    user: str
    submit_ms: int
    duration_ms: int
    priority: int
    count: int
    demand: Vector
    gpu_models: tuple[str, ...]
    gang: bool = False
    limit_ms: int = 0
    uses_limit: bool = False

    @property
    def requested_ms(self) -> int:
        """The duration to request. A task that overran its limit is not cut short."""
        if not self.uses_limit:
            return self.duration_ms
        return max(self.limit_ms, self.duration_ms) if self.limit_ms else 0


def use_time_limit(task: Task) -> Task:
    """Hide a task's real duration from the scheduler."""
    return replace(task, uses_limit=True)


def parse_limit(row: Row, column: str, read_ms: Callable[[], int | None]) -> int:
    """Return a time limit, or 0 for none. An unreadable one does not invalidate its row."""
    if row.text(column).lower() in _NO_LIMIT:
        return 0
    try:
        limit_ms = read_ms()
        return check_duration(row, column, limit_ms) if limit_ms else 0
    except InvalidRequest:
        row.note(f"ignored an invalid {column}")
        return 0


def check_duration(row: Row, column: str, duration_ms: int) -> int:
    """Return the `duration_ms` of a task that ends, or raise InvalidRequest."""
    if not 0 <= duration_ms <= DURATION_MS_MAX:
        raise row.error(
            column, "gives a duration outside 0 to ten years", "check the value and its unit"
        )
    # To the core, 0 means "never ends", so a zero-length task gets 1 ms.
    return max(1, duration_ms)
