"""Read a demand series from a table of times and values."""

import re
from dataclasses import dataclass
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.csv_reader import read_table
from raftalloc.replay.traces.header import HEADER_LINES_MAX, Schema
from raftalloc.replay.traces.rows import Row, with_date_order
from raftalloc.replay.traces.series_columns import choose_columns
from raftalloc.replay.traces.text_file import open_lines
from raftalloc.values.times import DAY_MS, HOUR_MS, MINUTE_MS

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from raftalloc.replay.traces.text_file import Warn

HOURS_MAX: Final = 3 * 366 * 24
VALUE_MAX: Final = 10**18
ROWS_MAX: Final = 10_000_000
STEP_HOURS_MAX: Final = 7 * 24
_SECONDS_MAX: Final = 10**11
_DAY_NUMBERS: Final = (25_569, 73_051)
"""A spreadsheet's numbers for 1970 and 2100. As seconds, they span too little to forecast from."""
_NUMBER: Final = re.compile(r"[0-9]+([.,][0-9]+)?([eE][+]?[0-9]+)?")
_COLUMNS_REMEDY: Final = (
    "add a header such as timestamp,value, or check --time-column and --value-column"
)


@dataclass(frozen=True, slots=True)
class HourlySeries:
    """The mean of each hour up to `end_ms`, which has the same origin as the file's times."""

    values: NDArray[np.float64]
    end_ms: int


def read_series(
    path: str, warn: Warn, *, time_column: str = "", value_column: str = "", step_ms: int = 0
) -> HourlySeries:
    """Average the rows of each hour, and interpolate missing hours. Raise InvalidRequest.

    With `step_ms`, the rows are that far apart and need no times.
    """
    with open_lines(path) as lines:
        sample = list(islice(lines, HEADER_LINES_MAX))
        time, value = choose_columns(
            path, sample, time_column, value_column, needs_time=not step_ms
        )
        schema = Schema((value,) if step_ms else (time, value), (), (value,), _COLUMNS_REMEDY)
        _, table, rows = read_table(path, chain(sample, lines), [schema], warn)
        rows = with_date_order(rows, () if step_ms else (time,))

        def parse(row: Row) -> tuple[float, float] | None:
            amount = _parse_value(row, value)
            return (
                None
                if amount is None
                else (row.line if step_ms else _parse_time(row, time), amount)
            )

        points = np.fromiter(islice(table.parse_valid(rows, parse), ROWS_MAX + 1), (np.float64, 2))
        table.report(warn)
    if not len(points):
        raise InvalidRequest(path, "has no data rows", "add one row of timestamp,value per hour")
    if len(points) > ROWS_MAX:
        raise InvalidRequest(path, f"has more than {ROWS_MAX} rows", "use longer steps")
    times, values = points.T
    if step_ms:  # Count lines, so that a skipped row leaves a gap and does not shift the rest.
        times = np.round((times - times[0]) / _usual_step(times)) * step_ms
    elif _DAY_NUMBERS[0] <= times.min() / 1000 and times.max() / 1000 < _DAY_NUMBERS[1]:
        warn(f"{path}: the times were read as spreadsheet day numbers")
        times = _from_day_numbers(times / 1000)
    return _to_hourly(path, times, values, warn)


def _parse_value(row: Row, column: str) -> float | None:
    if not row.value(column):
        row.note("skipped a row without a value")
        return None
    value = row.number(column)
    if not 0 <= value <= VALUE_MAX:
        raise row.error(column, "is out of range", "use a demand from 0 to 1e18")
    return float(value)


def _parse_time(row: Row, column: str) -> float:
    """Return milliseconds. The size of a number tells seconds from milli-, micro- and nanoseconds."""
    if not _NUMBER.fullmatch(row.text(column)):
        return row.time_ms(column)
    seconds = row.number(column)
    while seconds >= _SECONDS_MAX:
        seconds /= 1000
    return float(seconds * 1000)


def _from_day_numbers(days: NDArray[np.float64]) -> NDArray[np.float64]:
    """Convert to Unix milliseconds. Undo rounding, which can put a time just before its hour."""
    times = (days - _DAY_NUMBERS[0]) * DAY_MS
    unit_ms = HOUR_MS if _usual_step(times) > 0.9 * HOUR_MS else MINUTE_MS
    return np.round(times / unit_ms) * unit_ms


def _usual_step(times: NDArray[np.float64]) -> float:
    gaps = np.diff(np.unique(times))
    return float(np.quantile(gaps, 0.5, method="lower")) if len(gaps) else 1.0


def _to_hourly(
    path: str, times: NDArray[np.float64], values: NDArray[np.float64], warn: Warn
) -> HourlySeries:
    hours, positions = np.unique(times // HOUR_MS, return_inverse=True)
    span = int(hours[-1] - hours[0]) + 1
    step = int(_usual_step(hours))
    # Checked on the whole file, so that one mistyped year cannot displace the real data.
    if (missing := span - len(hours)) and (step > STEP_HOURS_MAX or 2 * len(hours) * step <= span):
        remedy = "check the first and last time, and use regular steps of at most a week"
        raise InvalidRequest(path, f"has no value in {missing} of its {span} hours", remedy)
    if span > HOURS_MAX:
        warn(f"{path}: spans more than three years, so only the latest three are used")
        span = HOURS_MAX
    first_hour = hours[-1] + 1 - span
    if missing := span - int((hours >= first_hour).sum()):
        warn(f"{path}: {missing} of {span} hours have no value and were interpolated")
    if len(times) > 2 and _usual_step(times) == 1000 and span == 1:
        warn(f"{path}: the times were read as seconds; if they count hours or days, use --step")
    means = np.bincount(positions, values) / np.bincount(positions)
    hourly = np.interp(np.arange(first_hour, hours[-1] + 1), hours, means)
    return HourlySeries(hourly, (int(hours[-1]) + 1) * HOUR_MS)
