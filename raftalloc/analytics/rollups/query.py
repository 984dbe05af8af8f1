"""Rollup queries and their results."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

ROWS_MAX: Final = 500_000
"""Maximum groups x steps of one query."""
IN_THE_FUTURE: Final = "is in the future"


@dataclass(frozen=True, slots=True)
class Query:
    """Measures over the period [`from_ms`, `until_ms`). See `RollupsRequest` in rollups.proto.

    A measure that lacks a dimension has the value "" in it, for grouping and for filters.
    """

    measures: tuple[str, ...]
    from_ms: int
    until_ms: int = 0
    group_by: tuple[str, ...] = ()
    step_ms: int = 0
    filters: Mapping[str, Sequence[object]] = field(default_factory=dict)
    under: str = ""
    level: int = 1


class Row(NamedTuple):
    """One group in one step. `group` follows `Query.group_by`, and `values` `Query.measures`."""

    start_ms: int
    group: tuple[str, ...]
    values: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Result:
    """The non-zero rows of a query, sorted by time and group.

    Attributes:
        from_ms: The start of the period covered, which can differ from the one requested.
        until_ms: Its end.
        complete_from_ms: The time from which nothing is missing: `from_ms` or later.
        first_ms: The time of the oldest data, whatever the period; 0 if there is none.
        final_until_ms: Values before this time will not change.
        index: The last log index included.
        warnings: The ways in which the answer differs from the one requested.
        lost: The start and end of each overlapping period that a restore lost.
    """

    rows: tuple[Row, ...]
    from_ms: int
    until_ms: int
    complete_from_ms: int
    first_ms: int
    final_until_ms: int
    index: int
    warnings: tuple[str, ...] = ()
    lost: tuple[tuple[int, int], ...] = ()
