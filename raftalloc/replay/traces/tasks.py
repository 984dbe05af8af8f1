"""Parse a task trace: one CSV row per array of identical tasks (see docs/guides/replay.md).

Published traces use different priority scales. The `qos` column selects the mapping:

    Google clusterdata    class0..class3                  9-11 CRITICAL, 2-8 MEDIUM, 0-1 LOW
    openb (Alibaba GPU)   LS, Guaranteed, Burstable, BE   100 HIGH, 50 MEDIUM, 0 LOW
    Alibaba batch         batch                           MEDIUM

Other traces can use the names LOW, MEDIUM, HIGH and CRITICAL. An empty cell means MEDIUM.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM, PRIORITY_NAMES
from raftalloc.core.model.quantities import (
    AMOUNT_MAX,
    DEVICE_UNITS,
    DEVICES_PER_NODE_MAX,
    DURATION_MS_MAX,
    GPU,
    Vector,
)
from raftalloc.replay.traces.csv_reader import Row, open_csv

REQUIRED: Final = ("job_id", "submit_time_s", "duration_s", "cpu_milli", "memory_mib")
OPTIONAL: Final = (
    "user",
    "priority",
    "qos",
    "count",
    "num_gpu",
    "gpu_milli",
    "gpu_spec",
    "end_state",
)

ARRAY_MAX: Final = 10_000_000
"""Maximum tasks per row."""
MODELS_MAX: Final = 16
"""Maximum accepted GPU models per row."""
DEFAULT_USER: Final = "trace"
_BY_NAME: Final = {name: value for value, name in PRIORITY_NAMES.items()}
_GOOGLE: Final = {
    **dict.fromkeys((0, 1), LOW),
    **dict.fromkeys(range(2, 9), MEDIUM),
    **dict.fromkeys((9, 10, 11), CRITICAL),
}
_OPENB: Final = {100: HIGH, 50: MEDIUM, 0: LOW}
_OPENB_QOS: Final = ("LS", "Guaranteed", "Burstable", "BE")


@dataclass(frozen=True, slots=True)
class Task:
    """One row: `count` identical tasks of a job.

    Times are in ms on the trace's clock, and a `duration_ms` of 0 means that the task never ends.
    `demand` is in canonical units and is empty if the trace recorded none.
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


def read_trace(path: str, *, limit: int | None = None) -> Iterator[Task]:
    """Yield tasks in file order, from at most `limit` rows."""
    with open_csv(path, required=REQUIRED, optional=OPTIONAL) as rows:
        for row in islice(rows, limit):
            yield _parse_task(row)


def _parse_task(row: Row) -> Task:
    submit_ms = row.milliseconds("submit_time_s")
    if submit_ms is None:
        raise row.error(
            "submit_time_s", "is empty", "enter the seconds since the start of the trace"
        )
    gpu, models = _parse_gpu(row)
    demand = (
        ("cpu", row.integer("cpu_milli", low=0, high=AMOUNT_MAX)),
        (GPU, gpu),
        ("memory", row.integer("memory_mib", low=0, high=AMOUNT_MAX)),
    )
    return Task(
        line=row.line,
        job_id=row.name("job_id"),
        user=row.name("user", DEFAULT_USER),
        submit_ms=submit_ms,
        duration_ms=_parse_duration(row),
        priority=parse_priority(row),
        count=row.integer("count", default=1, low=1, high=ARRAY_MAX),
        # Traces use 0 for resources that were not measured.
        demand=tuple((kind, amount) for kind, amount in demand if amount),
        gpu_models=models,
    )


def _parse_duration(row: Row) -> int:
    duration_ms = row.milliseconds("duration_s")
    if duration_ms is None:
        return 0
    if duration_ms > DURATION_MS_MAX:
        raise row.error(
            "duration_s", "exceeds ten years", "leave it empty for a task that never ends"
        )
    # To the core, 0 means "never ends", so a zero-length task gets 1 ms.
    return max(1, duration_ms)


def _parse_gpu(row: Row) -> tuple[int, tuple[str, ...]]:
    """Return GPU units (a share of one device, or whole devices) and the accepted models."""
    devices = row.integer("num_gpu", default=0, low=0, high=DEVICES_PER_NODE_MAX)
    if not devices:
        return 0, ()
    share = row.integer("gpu_milli", default=DEVICE_UNITS, low=1, high=DEVICE_UNITS)
    models = tuple(dict.fromkeys(filter(None, map(str.strip, row.text("gpu_spec").split("|")))))
    if len(models) > MODELS_MAX:
        raise row.error(
            "gpu_spec", f"too many models ({len(models)})", f"list at most {MODELS_MAX}"
        )
    if devices == 1 and share < DEVICE_UNITS:
        return share, models
    return devices * DEVICE_UNITS, models


def parse_priority(row: Row) -> int:
    """Map a row's priority. Raise InvalidRequest for a number outside its trace's scale."""
    cell = row.text("priority")
    qos = row.text("qos")
    if not cell or qos == "batch":
        return MEDIUM
    if cell.upper() in _BY_NAME:
        return _BY_NAME[cell.upper()]
    scheme = _select_priority_scheme(qos)
    number = row.integer("priority", low=0, high=1000)
    if number not in scheme:
        known = ", ".join(str(value) for value in sorted(scheme))
        raise row.error(
            "priority",
            f"{cell} is not valid for qos {qos or '(none)'}, which allows {known}",
            "use LOW, MEDIUM, HIGH or CRITICAL",
        )
    return scheme[number]


def _select_priority_scheme(qos: str) -> dict[int, int]:
    if qos in _OPENB_QOS:
        return _OPENB
    # Without a qos the scales can be merged: they share only 0, which is LOW in both.
    return _GOOGLE if qos.startswith("class") else _OPENB | _GOOGLE
