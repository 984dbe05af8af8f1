"""Convert queries and results of rollups: usage history, summed by time and dimension."""

from typing import TYPE_CHECKING, Final

from raftalloc.analytics.rollups.measures import (
    DIMENSIONS,
    MEASURE_NAMES,
    MINUTE_MS,
    WIDE_DIMENSIONS,
)
from raftalloc.analytics.rollups.query import Query
from raftalloc.api.v1 import rollups_pb2, types_pb2
from raftalloc.core.state.quotas.tree import QUOTA_DEPTH_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.values.times import to_datetime

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.analytics.rollups.query import Result

FILTER_VALUES_MAX: Final = 1_000
LEVEL_DEFAULT: Final = 1
"""The default depth in the quota tree at which a quota counts as a team."""


def parse_query(request: rollups_pb2.RollupsRequest) -> Query:
    """Validate a request. Raises InvalidRequest."""
    measures = _parse_keywords("measures", request.measures, MEASURE_NAMES)
    if not measures:
        raise InvalidRequest("measures", "is required", validation.suggest("", MEASURE_NAMES))
    group_by = _parse_keywords("group_by", request.group_by, DIMENSIONS)
    filters = _parse_filters(request)
    # A wide dimension has very many values, so combinations of two are not stored.
    wide = [name for name in WIDE_DIMENSIONS if name in group_by or name in filters]
    if len(wide) > 1:
        problem = f"cannot combine {' and '.join(wide)}"
        raise InvalidRequest("group_by", problem, "group and filter by only one of them")
    if validation.duration_ms("step_ms", request.step_ms) % MINUTE_MS:
        problem = f"{request.step_ms} is not a whole number of minutes"
        raise InvalidRequest("step_ms", problem, f"use a multiple of {MINUTE_MS}")
    check_period(request.from_ms, request.until_ms)
    level = request.level if request.HasField("level") else LEVEL_DEFAULT
    return Query(
        measures,
        request.from_ms,
        request.until_ms,
        group_by,
        request.step_ms,
        filters,
        validation.optional_name("under", request.under),
        validation.int_in_range("level", level, 0, QUOTA_DEPTH_MAX),
    )


def check_period(from_ms: int, until_ms: int) -> None:
    """Validate a period whose end is 0 for now. Raises InvalidRequest."""
    validation.time_ms("from_ms", from_ms)
    if 0 < validation.time_ms("until_ms", until_ms) < from_ms:
        problem = f"{until_ms} is before from_ms {from_ms}"
        raise InvalidRequest("until_ms", problem, "use an end time after the start time")


def describe_gap(from_ms: int, complete_from_ms: int) -> list[str]:
    """Return a warning if a period starts before `complete_from_ms`, the start of the kept data."""
    rounded_up_seconds = (complete_from_ms + 999) // 1000
    start = to_datetime(rounded_up_seconds * 1000)
    if start is None or complete_from_ms <= from_ms:
        return []
    return [f"complete only from {start:%Y-%m-%dT%H:%M:%SZ}: earlier data is no longer kept"]


def lost_to_proto(periods: Sequence[tuple[int, int]]) -> list[types_pb2.LostPeriod]:
    """Convert the (start, end) periods whose history was lost in a restore."""
    return [types_pb2.LostPeriod(from_ms=start, until_ms=end) for start, end in periods]


def result_to_proto(result: Result) -> rollups_pb2.RollupsResponse:
    response = rollups_pb2.RollupsResponse(
        from_ms=result.from_ms,
        until_ms=result.until_ms,
        complete_from_ms=result.complete_from_ms,
        first_ms=result.first_ms,
        final_until_ms=result.final_until_ms,
        index=result.index,
        lost=lost_to_proto(result.lost),
        warnings=[*describe_gap(result.from_ms, result.complete_from_ms), *result.warnings],
    )
    for row in result.rows:
        response.rows.add(start_ms=row.start_ms, group=row.group, values=map(str, row.values))
    return response


def _parse_keywords(field: str, values: Sequence[str], choices: Sequence[str]) -> tuple[str, ...]:
    validation.max_items(field, values, len(choices))
    keywords = tuple(validation.one_of(field, value, choices) for value in values)
    for position, keyword in enumerate(keywords):
        if keyword in keywords[:position]:
            raise InvalidRequest(field, f"names {keyword} twice", "name it once")
    return keywords


def _parse_filters(request: rollups_pb2.RollupsRequest) -> dict[str, tuple[str, ...]]:
    dimensions = [message.dimension for message in request.filters]
    names = _parse_keywords("filters", dimensions, DIMENSIONS)
    filters = {}
    for position, (name, message) in enumerate(zip(names, request.filters, strict=True)):
        field = f"filters[{position}].values"
        validation.max_items(field, message.values, FILTER_VALUES_MAX)
        if not message.values:
            raise InvalidRequest(field, "is empty", "list the values to keep, or omit the filter")
        filters[name] = tuple(message.values)
    return filters
