"""Parse the Standard Workload Format of the Parallel Workloads Archive.

A line has 18 numbers, with -1 for unknown values. Memory is in KB per processor. The format does not
say how processors were spread over nodes, so a job becomes a gang with one task per processor.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from raftalloc.core.model.commands import COUNT_MAX, MEDIUM
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.rows import Row, Table
from raftalloc.replay.traces.tasks import DEFAULT_USER, Task, check_duration, parse_limit

_COLUMNS: Final = {
    "job": 0,
    "submit_time": 1,
    "run_time": 3,
    "processors": 4,
    "used_memory": 6,
    "requested_processors": 7,
    "requested_time": 8,
    "requested_memory": 9,
    "status": 10,
    "user": 11,
}
INCOMPLETE: Final = "INCOMPLETE"
"""Skip reason: the log lacks the job's time or size."""
_FIELDS: Final = 18
_PARTIAL_STATUSES: Final = (2, 3, 4)
"""Parts of a checkpointed job, which also has a line for the whole job."""
_VALUE_MAX: Final = 1 << 31
_RECORD: Final = re.compile(r"\s*(-?[0-9.]+\s+){17}-?[0-9]")


def is_swf(path: str, sample: Iterable[str]) -> bool:
    """Decide by the file name, or by the first lines that are not comments."""
    lines = (line for line in sample if line.partition(";")[0].strip())
    first = next(lines, "")
    second = next(lines, "")
    # The first may name the columns, but so does the header of a space-separated table.
    has_records = _RECORD.match(first) or (_RECORD.match(second) and "cpu_milli" not in first)
    return path.lower().removesuffix(".gz").endswith(".swf") or bool(has_records)


def read_records(path: str, lines: Iterable[str]) -> tuple[Table, Iterator[Row]]:
    """Return the job lines lazily."""
    table = Table(path, _COLUMNS, " ", ".")
    records = enumerate((line.partition(";")[0].split() for line in lines), 1)
    return table, (Row(table, number, cells) for number, cells in records if cells)


def parse_task(row: Row) -> Task | None:
    """Convert a line. Return None if it is not a whole job that ran."""
    if not any(cell.lstrip("-")[:1].isdigit() for cell in row.cells):
        row.note("skipped a line without numbers, such as column names")
        return None
    if len(row.cells) < _FIELDS:
        problem = f"expected {_FIELDS} fields, got {len(row.cells)}"
        raise InvalidRequest(
            row.location(), problem, "use -1 for unknown values and ; for comments"
        )
    if len(row.cells) > _FIELDS:
        row.note(f"ignored the fields after the first {_FIELDS}")
    if _known(row, "status") in _PARTIAL_STATUSES:
        row.note("skipped a partial execution (status 2 to 4)")
        return None
    processors = _known(row, "processors") or _known(row, "requested_processors")
    if not processors or any(
        row.text(each).startswith("-") for each in ("run_time", "submit_time")
    ):
        row.skip(
            INCOMPLETE, "skipped a job with an unknown submit time, run time or processor count"
        )
        return None
    cores = 1
    while processors > cores * COUNT_MAX:
        cores *= 2
    if cores > 1:
        row.note(f"grouped processors into larger tasks, because a gang has at most {COUNT_MAX}")
    memory_kb = _known(row, "requested_memory") or _known(row, "used_memory")
    demand = (("cpu", cores * 1000), ("memory", -(-cores * memory_kb // 1024)))
    return Task(
        line=row.line,
        job_id=row.name("job"),
        user=DEFAULT_USER if row.text("user") == "-1" else f"user{_known(row, 'user')}",
        submit_ms=row.time_ms("submit_time"),
        duration_ms=check_duration(row, "run_time", row.milliseconds("run_time") or 0),
        priority=MEDIUM,
        count=-(-processors // cores),
        demand=tuple((kind, amount) for kind, amount in demand if amount),
        gpu_models=(),
        gang=True,
        limit_ms=parse_limit(row, "requested_time", lambda: row.milliseconds("requested_time")),
    )


def _known(row: Row, column: str) -> int:
    """Return a field, or 0 if it is unknown."""
    return max(0, row.integer(column, low=-1, high=_VALUE_MAX))
