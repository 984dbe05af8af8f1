"""Read a demand series from a file with the columns `timestamp` and `value`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.csv_reader import read_table
from raftalloc.replay.traces.header import Schema
from raftalloc.replay.traces.text_file import open_lines
from raftalloc.values.times import HOUR_MS

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from raftalloc.replay.traces.text_file import Warn

HOURS_MAX: Final = 3 * 366 * 24
VALUE_MAX: Final = 10**18
_SCHEMA: Final = Schema(required=("timestamp", "value"), optional=(), numeric=("value",))


@dataclass(frozen=True, slots=True)
class HourlySeries:
    """The mean of each hour up to `end_ms`, which has the same origin as the file's times."""

    values: NDArray[np.float64]
    end_ms: int


def read_series(path: str, warn: Warn) -> HourlySeries:
    """Average the rows of each hour, and interpolate missing hours. Raise InvalidRequest."""
    sums: dict[int, tuple[float, int]] = {}
    with open_lines(path, warn) as lines:
        _, table, rows = read_table(path, lines, [_SCHEMA], warn)
        for row in rows:
            if not row.value("value"):
                row.note("skipped a row without a value")
                continue
            value = row.number("value")
            if not 0 <= value <= VALUE_MAX:
                raise row.error("value", "is out of range", "use a demand from 0 to 1e18")
            hour = row.time_ms("timestamp") // HOUR_MS
            total, count = sums.get(hour, (0.0, 0))
            sums[hour] = total + float(value), count + 1
            if len(sums) > HOURS_MAX:
                break
        table.report(warn)
    if not sums:
        raise InvalidRequest(path, "has no data rows", "add one row of timestamp,value per hour")
    hours = sorted(sums)
    span = hours[-1] - hours[0] + 1
    remedy = "give timestamps in seconds or ISO 8601, with at least one row per hour"
    if span > HOURS_MAX:
        raise InvalidRequest(path, "spans more than three years", f"shorten it; {remedy}")
    if missing := span - len(hours):
        if 2 * missing >= span:
            raise InvalidRequest(path, f"has no value in {missing} of its {span} hours", remedy)
        warn(f"{path}: {missing} of {span} hours have no value and were interpolated")
    means = [total / count for total, count in map(sums.__getitem__, hours)]
    values = np.interp(np.arange(hours[0], hours[-1] + 1), hours, means)
    return HourlySeries(values, (hours[-1] + 1) * HOUR_MS)
