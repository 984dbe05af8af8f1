"""Detect a trace's format and read its tasks."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from raftalloc.replay.traces import sacct, swf, task_csv
from raftalloc.replay.traces.csv_reader import read_table
from raftalloc.replay.traces.tasks import Task
from raftalloc.replay.traces.text_file import Warn, log_warning, open_lines

_SAMPLE_LINES: Final = 1000
"""Enough to get past the comments at the start of an SWF file."""


def read_trace(path: str, *, limit: int | None = None, warn: Warn = log_warning) -> Iterator[Task]:
    """Yield at most `limit` tasks in file order. Raise InvalidRequest if the file is invalid."""
    with open_lines(path, warn) as rest:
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
                rows, parse = sacct.without_steps(rows), sacct.parse_task
        yield from islice(filter(None, map(parse, rows)), limit)
    table.report(warn)
