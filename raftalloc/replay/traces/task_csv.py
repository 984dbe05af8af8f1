"""Parse raftalloc's own trace format: one CSV row per array of identical tasks.

Published traces use different priority scales. The `qos` column selects the mapping:

    Google clusterdata    class0..class3                  9-11 CRITICAL, 2-8 MEDIUM, 0-1 LOW
    openb (Alibaba GPU)   LS, Guaranteed, Burstable, BE   100 HIGH, 50 MEDIUM, 0 LOW
    Alibaba batch         batch                           MEDIUM

Other traces can use the names LOW, MEDIUM, HIGH and CRITICAL. An empty cell means MEDIUM.

Required columns:
    `job_id`: Workflow ID.
    `submit_time_s`: Seconds from any origin, or a date and time.
    `duration_s`: Seconds or a duration. Empty never ends; 0 ends immediately.
    `cpu_milli`, `memory_mib`: Millicores and MiB per task; 0 for none.

Optional columns:
    `time_limit_s`: The duration to request under `--time-limits`.
    `user`: Agent ID and type; default `trace`.
    `priority`: A priority name or number; default `MEDIUM`.
    `qos`: Selects the scale of a numeric priority.
    `count`: Number of tasks; default 1.
    `num_gpu`: Devices per task.
    `gpu_milli`: Share of a single device, 1 to 1000 (default).
    `gpu_spec`: Acceptable models, such as `T4|P100`.
"""

import re
from typing import Final

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM, PRIORITY_NAMES
from raftalloc.core.model.quantities import (
    DEVICE_UNITS,
    DEVICES_PER_NODE_MAX,
    GPU,
)
from raftalloc.replay.traces.header import Schema
from raftalloc.replay.traces.rows import Row
from raftalloc.replay.traces.tasks import DEFAULT_USER, Task, check_duration, parse_limit
from raftalloc.values.keywords import parse_keyword

SCHEMA: Final = Schema(
    required=("job_id", "submit_time_s", "duration_s", "cpu_milli", "memory_mib"),
    optional=(
        "user",
        "priority",
        "qos",
        "count",
        "num_gpu",
        "gpu_milli",
        "gpu_spec",
        "end_state",
        "time_limit_s",
    ),
    numeric=("cpu_milli", "memory_mib", "submit_time_s", "duration_s", "count", "gpu_milli"),
)
ARRAY_MAX: Final = 10_000_000
"""Maximum tasks per row."""
MODELS_MAX: Final = 16
"""Maximum accepted GPU models per row."""
_MODEL_SEPARATOR: Final = re.compile(r"[|,;\n]")
_BY_NAME: Final = {name: value for value, name in PRIORITY_NAMES.items()}
_GOOGLE: Final = {
    **dict.fromkeys((0, 1), LOW),
    **dict.fromkeys(range(2, 9), MEDIUM),
    **dict.fromkeys((9, 10, 11), CRITICAL),
}
_OPENB: Final = {100: HIGH, 50: MEDIUM, 0: LOW}
_OPENB_QOS: Final = ("ls", "guaranteed", "burstable", "be")


def parse_task(row: Row) -> Task:
    """Convert a row, or raise InvalidRequest."""
    gpu, models = _parse_gpu(row)
    demand = (
        ("cpu", row.amount("cpu_milli", "cpu")),
        (GPU, gpu),
        ("memory", row.amount("memory_mib", "memory")),
    )
    return Task(
        line=row.line,
        job_id=row.name("job_id"),
        user=row.name("user", DEFAULT_USER),
        submit_ms=row.time_ms("submit_time_s"),
        duration_ms=_parse_duration(row),
        priority=parse_priority(row),
        count=row.integer("count", default=1, low=1, high=ARRAY_MAX),
        # Traces use 0 for resources that were not measured.
        demand=tuple((kind, amount) for kind, amount in demand if amount),
        gpu_models=models,
        limit_ms=parse_limit(row, "time_limit_s", lambda: row.milliseconds("time_limit_s")),
    )


def _parse_duration(row: Row) -> int:
    duration_ms = row.milliseconds("duration_s")
    return 0 if duration_ms is None else check_duration(row, "duration_s", duration_ms)


def _parse_gpu(row: Row) -> tuple[int, tuple[str, ...]]:
    """Return GPU units (a share of one device, or whole devices) and the accepted models."""
    devices = row.integer("num_gpu", default=0, low=0, high=DEVICES_PER_NODE_MAX)
    if not devices:
        if row.value("gpu_spec") or row.value("gpu_milli").strip("0.,"):
            row.note("gpu_spec and gpu_milli were ignored, because num_gpu is 0 or missing")
        return 0, ()
    share = row.integer("gpu_milli", default=DEVICE_UNITS, low=1, high=DEVICE_UNITS)
    models = tuple(
        dict.fromkeys(filter(None, map(str.strip, _MODEL_SEPARATOR.split(row.value("gpu_spec")))))
    )
    if len(models) > MODELS_MAX:
        raise row.error(
            "gpu_spec", f"too many models ({len(models)})", f"list at most {MODELS_MAX}"
        )
    if share < DEVICE_UNITS:
        if devices == 1:
            return share, models
        row.note("gpu_milli was ignored, because several GPUs are always whole")
    return devices * DEVICE_UNITS, models


def parse_priority(row: Row) -> int:
    """Map a row's priority. Raise InvalidRequest for a number outside its trace's scale."""
    cell = row.value("priority")
    qos = row.text("qos").lower()
    if not cell or (qos == "batch" and cell.upper() not in _BY_NAME):
        return MEDIUM
    if cell[0].isalpha():
        return _BY_NAME[parse_keyword(cell, _BY_NAME, field=row.location("priority"))]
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
