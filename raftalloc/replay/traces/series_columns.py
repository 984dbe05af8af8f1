"""Choose the time and value columns of a demand series."""

import csv
import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.dates import is_local_date
from raftalloc.replay.traces.header import COLUMNS_MAX, SEPARATORS, Schema
from raftalloc.values.text import show

_TIME_NAME: Final = re.compile(
    r"(.*[\W_])?(timestamp|datetime|time|date|ts|ds|epoch)([\W_].*)?", re.IGNORECASE
)
_NUMERIC: Final = re.compile(r"[-+]?[.,]?[0-9][-+0-9.,:/_' TZeE]*( [A-Za-z/_]+)?")
_DATE: Final = re.compile(r"[0-9]{4}[-/][0-9]")
_ANY: Final = Schema((), (), ())


def choose_columns(
    path: str, sample: Sequence[str], time: str, value: str, *, needs_time: bool
) -> tuple[str, str]:
    """Complete the given names from the header, or raise InvalidRequest if the choice is unclear."""
    examples = _find_examples(sample)
    if not examples:
        return time or "timestamp", value or "value"
    others = [name for name in examples if name.lower() not in (time.lower(), value.lower())]
    times = [name for name in others if _TIME_NAME.fullmatch(name) or _is_date(examples[name])]
    if needs_time and not time:
        remedy = "name it with --time-column, or give the time between rows with --step"
        time = _choose(path, "timestamp", times, list(examples), remedy)
    others = [name for name in others if name != time and (needs_time or name not in times)]
    numbers = [
        name for name in others if _NUMERIC.fullmatch(examples[name]) or name.lower() == "value"
    ]
    remedy = "name it with --value-column"
    return time, value or _choose(path, "value", numbers or others, list(examples), remedy)


def _is_date(cell: str) -> bool:
    return bool(_DATE.match(cell)) or is_local_date(cell)


def _choose(path: str, usual: str, candidates: list[str], header: list[str], remedy: str) -> str:
    found = [name for name in candidates if name.lower() == usual] or candidates
    if len(found) != 1:
        listed = ", ".join(map(show, (found or header)[:20]))
        raise InvalidRequest(
            path, f"cannot tell which of the columns {listed} has the {usual}", remedy
        )
    return found[0]


def _find_examples(sample: Sequence[str]) -> dict[str, str]:
    """Map the names in the header to the cells below them, which must include a number."""
    lines = [
        each
        for each in sample
        if any(map(str.isalnum, each)) and len(each) < csv.field_size_limit()
    ]
    found: list[tuple[int, dict[str, str]]] = []
    for separator in SEPARATORS:
        rows = [next(_ANY.split([line], separator)) for line in lines]
        for line, (names, cells) in enumerate(pairwise(rows)):
            is_header = len(names) == len(cells) <= COLUMNS_MAX and not any(
                map(_NUMERIC.fullmatch, names)
            )
            if is_header and any(map(_NUMERIC.fullmatch, cells)):
                found.append(
                    (line, {name: cell for name, cell in zip(names, cells, strict=True) if name})
                )
                break
    return min(found, key=lambda each: (len(each[1]) < 2, each[0]))[1] if found else {}
