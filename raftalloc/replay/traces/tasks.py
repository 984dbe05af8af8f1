"""The record that every trace format is converted to."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX, Vector
from raftalloc.replay.traces.rows import Row

DEFAULT_USER: Final = "trace"


@dataclass(frozen=True, slots=True)
class Task:
    """One row: `count` identical tasks of a job.

    Times are in ms on the trace's clock, and a `duration_ms` of 0 means that the task never ends.
    `demand` is in canonical units and is empty if the trace recorded none. `gang` marks a parallel job,
    whose tasks always start together.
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


def check_duration(row: Row, column: str, duration_ms: int) -> int:
    """Return the `duration_ms` of a task that ends, or raise InvalidRequest."""
    if not 0 <= duration_ms <= DURATION_MS_MAX:
        raise row.error(
            column, "gives a duration outside 0 to ten years", "check the value and its unit"
        )
    # To the core, 0 means "never ends", so a zero-length task gets 1 ms.
    return max(1, duration_ms)
