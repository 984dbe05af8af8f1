"""Detect a trace's format and read its tasks."""

from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.replay.traces import sacct, swf, task_csv
from raftalloc.replay.traces.csv_reader import read_table
from raftalloc.replay.traces.rows import MILLISECONDS_MAX, with_date_order
from raftalloc.replay.traces.tasks import Task
from raftalloc.replay.traces.text_file import Warn, log_warning, open_lines

_SAMPLE_LINES: Final = 1000
"""Enough to get past the comments at the start of an SWF file."""
_TIME_COLUMNS: Final = ("submit_time", "submit_time_s", "Submit", "Start", "End")
_SERIAL_DATES_MS: Final = range(40_179_000, 51_136_000)
"""A spreadsheet's day numbers for the years 2010 to 2039, if they are read as seconds."""


def read_trace(
    path: str,
    *,
    limit: int | None = None,
    warn: Warn = log_warning,
    skipped: Counter[str] | None = None,
) -> Iterator[Task]:
    """Yield at most `limit` tasks in file order. Raise InvalidRequest if the file is invalid.

    The jobs that are left out are added to `skipped`, by reason.
    """
    with open_lines(path) as rest:
        sample = list(islice(rest, _SAMPLE_LINES))
        lines = chain(sample, rest)
        if swf.is_swf(path, sample):
            table, rows = swf.read_records(path, lines)
            parse = swf.parse_task
        else:
            schema, table, rows = read_table(path, lines, (task_csv.SCHEMA, *sacct.SCHEMAS), warn)
            parse = task_csv.parse_task
            if schema != task_csv.SCHEMA:
                sacct.check_columns(table, warn)
                rows = sacct.without_steps(rows)
                parse = sacct.parse_task
        rows = with_date_order(rows, [name for name in _TIME_COLUMNS if name in table.columns])
        first_ms = MILLISECONDS_MAX
        last_ms = 0
        for task in islice(table.parse_valid(rows, parse), limit):
            first_ms = min(first_ms, task.submit_ms)
            last_ms = max(last_ms, task.submit_ms)
            yield task
    table.report(warn)
    if skipped is not None:
        skipped.update(table.skipped)
    if (
        first_ms in _SERIAL_DATES_MS
        and last_ms in _SERIAL_DATES_MS
        and parse is task_csv.parse_task
    ):
        warn(
            f"{path}: submit_time_s was read as seconds, but looks like spreadsheet day numbers; "
            "if it holds dates, format them as 2026-12-01 09:00:00"
        )
    elif last_ms - first_ms > DURATION_MS_MAX:
        warn(f"{path}: submit times span more than ten years; check for mixed dates and offsets")
