"""The one or two fields by which a report groups its rows."""

from collections.abc import Callable, Sequence
from typing import Final

from raftalloc.errors import InvalidRequest

DAY: Final = "day"

DayLister = Callable[[int, int], dict[int, str]]
"""Gives the dates of a period by their starts. Analytics cannot read the time zone database itself."""


def split_groupings(by: str | Sequence[str]) -> tuple[str, str]:
    """Return a request's `by` and `then_by`, which may be empty. Raises InvalidRequest."""
    fields = by if isinstance(by, list | tuple) else [by]
    if not (fields and all(isinstance(each, str) for each in fields)):
        raise InvalidRequest("by", "must name a field", 'use "team" or ("team", "day")')
    first, *rest = dict.fromkeys(map(str, fields))
    if len(rest) > 1:
        raise InvalidRequest("by", f"has {len(rest) + 1} fields", "group by one or two")
    return first, "".join(rest)


def grouped_fields(by: str, then_by: str) -> tuple[str, ...]:
    return (by, then_by) if then_by else (by,)
