"""Parse the output of Slurm's `sacct -P`. A job becomes a gang with one equal task per node."""

import math
import re
from collections.abc import Iterable, Iterator
from typing import Final

from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.header import Schema
from raftalloc.replay.traces.rows import Row, Table
from raftalloc.replay.traces.tasks import DEFAULT_USER, Task, check_duration, parse_limit
from raftalloc.replay.traces.text_file import Warn
from raftalloc.values.numbers import parse_number
from raftalloc.values.quantities import parse_amount
from raftalloc.values.text import quote, show
from raftalloc.values.times import to_duration_ms

NEVER_STARTED: Final = "NEVER_STARTED"
"""Skip reason: the job is pending, or was cancelled while it was."""
_REMEDY: Final = "export with sacct -aXP -o JobID,User,Submit,Start,Elapsed,AllocTRES"
_IDS: Final = ("JobID", "JobIDRaw")
_ELAPSED: Final = ("ElapsedRaw", "Elapsed")
_LIMITS: Final = ("Timelimit", "TimelimitRaw")
_TRES: Final = ("AllocTRES", "ReqTRES")
_CPUS: Final = ("AllocCPUS", "NCPUS", "ReqCPUS")
_NODES: Final = ("AllocNodes", "NNodes", "ReqNodes")
_USERS: Final = ("User", "Account")
_OPTIONAL: Final = (
    *_IDS,
    *_ELAPSED,
    *_LIMITS,
    *_TRES,
    *_CPUS,
    *_NODES,
    *_USERS,
    "ReqMem",
    "Start",
    "End",
    "State",
)
_NO_TIME: Final = ("none", "unknown")
_KNOWN_TRES: Final = ("cpu", "mem", "node", "gres/gpu", "billing", "energy")
_TYPED_GPU: Final = "gres/gpu:"
_COUNT_MAX: Final = 10**7
_FREE_TEXT: Final = re.compile(r"constraints|jobname|.*comment|submitline|workdir|extra|licenses")
_SHAPES: Final = {
    **dict.fromkeys(("submit", "start", "end"), r"[0-9][-0-9T:]{9,}|None|Unknown"),
    **dict.fromkeys(map(str.lower, (*_IDS, *_ELAPSED, *_CPUS, *_NODES)), r"[0-9].*"),
    **dict.fromkeys(map(str.lower, _TRES), r"(.+=.+)?"),
}


def _rejoin_text(header: list[str], cells: list[str]) -> list[str]:
    """Rejoin a text cell such as a100|v100, which sacct cannot quote, if only one reading fits."""
    if (extra := len(cells) - len(header)) <= 0:
        return cells
    names = [each.lower() for each in header]
    readings = {}
    used = {each.lower() for each in ("Submit", *_OPTIONAL)}
    for at in (at for at, name in enumerate(names) if _FREE_TEXT.fullmatch(name)):
        joined = [*cells[:at], "|".join(cells[at : at + extra + 1]), *cells[at + extra + 1 :]]
        values = tuple(pair for pair in zip(names, joined, strict=True) if pair[0] in used)
        if all(re.fullmatch(_SHAPES.get(name, ".*"), cell) for name, cell in values):
            readings[values] = joined
    return readings.popitem()[1] if len(readings) == 1 else cells


SCHEMAS: Final = tuple(
    Schema((name, "Submit"), _OPTIONAL, _CPUS, _REMEDY, "|", quoted=False, repair=_rejoin_text)
    for name in _IDS
)


def check_columns(table: Table, warn: Warn) -> None:
    """Raise InvalidRequest unless the columns give each job's duration and size."""
    present = table.columns.keys()
    if present.isdisjoint(_ELAPSED) and not present >= {"Start", "End"}:
        raise InvalidRequest(table.path, "the header has no column Elapsed", _REMEDY)
    if present.isdisjoint(_TRES + _CPUS):
        raise InvalidRequest(table.path, "the header has no column AllocTRES", _REMEDY)
    if present.isdisjoint(_TRES):
        warn(f"{table.path} has no column AllocTRES, so its jobs request no GPUs")


def without_steps(rows: Iterable[Row]) -> Iterator[Row]:
    """Skip job steps such as 7.batch, which run within their job's allocation."""
    jobs = set[str]()
    for row in rows:
        job_id, _, step = row.text(_first_filled(row, _IDS)).partition(".")
        if not step:
            jobs.add(job_id)
            yield row
        elif job_id not in jobs:
            row.note("skipped a step (a JobID with a dot) whose job is not listed before it")


def parse_task(row: Row) -> Task | None:
    """Convert a row. Return None for a job that never started."""
    duration_ms = _parse_duration(row)
    if duration_ms is None:
        row.skip(NEVER_STARTED, "skipped a job that never started")
        return None
    nodes, demand = _parse_demand(row)
    return Task(
        line=row.line,
        job_id=row.name(_first_filled(row, _IDS)),
        user=row.name(_first_filled(row, _USERS), DEFAULT_USER),
        submit_ms=row.timestamp_ms("Submit"),
        duration_ms=duration_ms,
        priority=MEDIUM,
        count=nodes,
        demand=tuple((kind, amount) for kind, amount in sorted(demand.items()) if amount),
        # A model in AllocTRES is what the job got, not what it required.
        gpu_models=tuple(_typed_gpus(_parse_tres(row, "ReqTRES"))),
        gang=True,
        limit_ms=_parse_time_limit(row),
    )


def _parse_time_limit(row: Row) -> int:
    column = _first_filled(row, _LIMITS)
    text = row.text(column)
    text += "m" if text.isdigit() else ""  # Slurm's raw limit is in minutes.
    return parse_limit(row, column, lambda: to_duration_ms(text, field=column))


def _parse_duration(row: Row) -> int | None:
    """Return the run time so far, 0 if it is open-ended, or None if the job never started."""
    state = row.text("State").upper()
    if row.text("Start").lower() in _NO_TIME or state == "PENDING":
        return None
    column = _first_filled(row, _ELAPSED)
    if column in row.table.columns:
        elapsed_ms = to_duration_ms(row.text(column), field=row.location(column))
    elif row.text("End").lower() in _NO_TIME:
        return 0
    else:
        column = "End"
        elapsed_ms = row.timestamp_ms("End") - row.timestamp_ms("Start")
    unallocated = "AllocTRES" in row.table.columns and not row.text("AllocTRES")
    if not elapsed_ms and (unallocated or state.startswith("CANCELLED")):
        return None
    return check_duration(row, column, elapsed_ms)


def _parse_demand(row: Row) -> tuple[int, dict[str, int]]:
    """Return the number of nodes and the demand on each, rounded up."""
    tres_column = _first_filled(row, _TRES)
    tres = _parse_tres(row, tres_column)

    def lookup(name: str, columns: tuple[str, ...]) -> tuple[str, str]:
        column = tres_column if name in tres else _first_filled(row, columns)
        return tres.get(name, row.text(column)), row.location(column)

    for name in tres:
        if name.partition(":")[0] not in _KNOWN_TRES:
            row.note(f"ignored the resource {show(name)}")
    nodes = _parse_count(*lookup("node", _NODES)) or 1
    cpus = _parse_count(*lookup("cpu", _CPUS))
    # The untyped count includes the typed ones.
    gpu_counts = [tres["gres/gpu"]] if "gres/gpu" in tres else _typed_gpus(tres).values()
    gpus = sum(_parse_count(each, row.location(tres_column)) for each in gpu_counts)
    memory = _parse_memory(*lookup("mem", ("ReqMem",)), cpus=cpus, nodes=nodes)
    if gpus % nodes:
        row.note("rounded up to an equal number of GPUs on each node")
    return nodes, {
        "cpu": -(-cpus * 1000 // nodes),
        "memory": -(-memory // nodes),
        GPU: -(-gpus // nodes) * DEVICE_UNITS,
    }


def _parse_memory(text: str, field: str, *, cpus: int, nodes: int) -> int:
    """Return a job's total MiB. Older Slurm versions append c (per CPU) or n (per node)."""
    amount = text.rstrip("cn?") or "0"
    if amount[-1].isdigit():
        amount += "M"
    multiple = {"c": cpus, "n": nodes}.get(text[-1:], 1)
    return parse_amount("memory", amount, field=field, allow_zero=True) * multiple


def _parse_count(text: str, field: str) -> int:
    """Parse a count. sacct abbreviates 2048 as 2K."""
    count = parse_number(text.removesuffix("K") or "0", field=field) * (
        1024 if text.endswith("K") else 1
    )
    if not 0 <= count <= _COUNT_MAX:
        raise InvalidRequest(field, f"{show(text)} is out of range", f"use 0 to {_COUNT_MAX}")
    return math.ceil(count)


def _parse_tres(row: Row, column: str) -> dict[str, str]:
    """Split a list such as `cpu=8,gres/gpu=1,mem=32G,node=1`."""
    if row.text(column).endswith("+"):
        raise row.error(column, f"{quote(row.text(column))} is cut off", _REMEDY)
    tres = {}
    for pair in filter(None, row.text(column).split(",")):
        name, _, amount = pair.partition("=")
        if not amount:
            raise row.error(column, f"{quote(pair)} is not NAME=AMOUNT", _REMEDY)
        tres[name.strip().lower()] = amount.strip()
    return tres


def _typed_gpus(tres: dict[str, str]) -> dict[str, str]:
    return {
        name.removeprefix(_TYPED_GPU): tres[name] for name in tres if name.startswith(_TYPED_GPU)
    }


def _first_filled(row: Row, columns: tuple[str, ...]) -> str:
    """Choose among equivalent columns, preferring one that has a value."""
    return max(columns, key=lambda column: (bool(row.text(column)), column in row.table.columns))
