"""Query the rollups for one analysis, and record the period and caveats of its answer."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.analytics.analysis.forecaster import Floats
from raftalloc.analytics.rollups.measures import (
    BUCKET,
    DAY_MS,
    HOUR_MS,
    MEASURE,
    MINUTE_MS,
    PATH,
    POOL,
    SPAN_DELAY,
    SPAN_RATE,
    TEAM,
)
from raftalloc.analytics.rollups.query import Query, Result, Row
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.quantities import unit_scale

Group = tuple[str, ...]

UNKNOWN_LEVEL: Final = -1
"""The level of a view whose quota is not in the caller's part of the current tree."""
_ROUND_STEPS_MS: Final = (
    *(minutes * MINUTE_MS for minutes in (1, 2, 5, 10, 15, 30)),
    *(hours * HOUR_MS for hours in (1, 2, 3, 6, 12)),
    *(days * DAY_MS for days in (1, 2, 7, 28)),
)
_RESOLUTIONS_MS: Final = ((92 * DAY_MS, DAY_MS), (7 * DAY_MS, HOUR_MS))
"""The resolution of the rollups beyond each age."""


class View(NamedTuple):
    """The part of the cluster to analyze.

    Attributes:
        quota: The root of a subtree, or empty for all that the caller may see.
        level: The depth of teams in the quota tree.
        has_fleet: Whether the view covers all work, so that it can be compared with capacity.
        pool: If set, only its nodes, the work on them, and the requests that name it.
    """

    quota: str = ""
    level: int = 1
    has_fleet: bool = True
    pool: str = ""


class Steps(NamedTuple):
    """Time series by group, as `(measures, steps)`. The first and last step can be partial."""

    start_ms: int
    step_ms: int
    lengths_ms: Floats
    groups: Mapping[Group, Floats]


class History:
    """The rollups of one view and period.

    Attributes:
        start_ms: The start of the period, or of its data if that is later.
    """

    def __init__(self, reader: Reader, view: View, from_ms: int, until_ms: int) -> None:
        self.view = view
        self.now_ms = reader.now_ms
        self.reader = reader
        self._warnings: dict[str, None] = {}
        # Only a period that ends at 0, meaning now, includes the events of the last millisecond.
        self._end_ms = 0 if until_ms >= reader.now_ms else until_ms
        self._bounds = reader.query(Query((), from_ms, self._end_ms))
        self._warnings.update(dict.fromkeys(self._bounds.warnings))
        self.until_ms = self._bounds.until_ms
        self.kept_from_ms = min(self._bounds.complete_from_ms, self.until_ms)
        first_ms = self._bounds.first_ms or self.until_ms
        self.start_ms = min(max(self._bounds.from_ms, first_ms), self.until_ms)

    @classmethod
    def for_request(cls, reader: Reader, view: View, request: Any, default_ms: int) -> History:
        """Open the period of a request that has `from_ms` and `until_ms`."""
        until_ms = min(request.until_ms or reader.now_ms, reader.now_ms)
        # Only a start that the caller chose deserves a warning if it is rounded.
        from_ms = request.from_ms or _kept_time(reader, max(0, until_ms - default_ms))
        return cls(reader, view, min(from_ms, until_ms), until_ms)

    def totals(
        self, measures: Group, by: Group = (), **filters: Group
    ) -> dict[Group, Sequence[int]]:
        """Return the exact totals of each group."""
        result = self._query(self._bounds.from_ms, measures, by, 0, filters)
        return {row.group: row.values for row in result.rows}

    def spread(self, measures: Group, by: Group) -> dict[Group, list[int]]:
        """Like `totals`, but with lost work and reported use spread over the time that they cover."""
        totals: dict[Group, list[int]] = defaultdict(lambda: [0] * len(measures))
        totals.update({key: list(values) for key, values in self.totals(measures, by).items()})
        for at_ms, sign in ((self._bounds.from_ms, -1), (self._end_ms and self.until_ms, +1)):
            if at_ms <= self._bounds.first_ms:
                continue
            crossing = self.since(at_ms)._query(
                at_ms,
                (SPAN_RATE.name, SPAN_DELAY.name),
                (MEASURE, BUCKET, *by),
                0,
                {MEASURE: measures, BUCKET: range(at_ms)},
            )
            for _, (name, start_ms, *group), (rate, delay) in crossing.rows:
                before = max(0, rate * (at_ms - int(start_ms)) - delay)
                totals[tuple(group)][measures.index(name)] += sign * before
        return {key: [max(0, each) for each in row] for key, row in totals.items() if max(row) > 0}

    def since(self, from_ms: int) -> History:
        """Return the time from `from_ms` until now. Its warnings are not this period's."""
        later = self._between(from_ms, 0)
        later._warnings = {}
        return later

    def before(self, until_ms: int) -> History:
        """Return the part before a past or present time, without the events of that millisecond."""
        return self._between(self._bounds.from_ms, until_ms)

    def steps(self, measures: Group, by: Group, step_ms: int, **filters: Group) -> Steps:
        """Return each group's totals per step."""
        result = self._query(self.start_ms, measures, by, step_ms, filters)
        from_ms = max(result.from_ms, self.start_ms)
        first = from_ms // step_ms
        count = -(-result.until_ms // step_ms) - first if result.until_ms > from_ms else 0
        edges = np.clip((first + np.arange(count + 1)) * step_ms, from_ms, result.until_ms)
        groups: dict[Group, Floats] = {}
        for row in result.rows:
            if (position := min(row.start_ms // step_ms - first, count - 1)) >= 0:
                if row.group not in groups:
                    groups[row.group] = np.zeros((len(measures), count))
                groups[row.group][:, position] += np.array(row.values, np.float64)
        return Steps(first * step_ms, step_ms, np.diff(edges).astype(np.float64), groups)

    def rows(self, measures: Group, by: Group, step_ms: int) -> Sequence[Row]:
        """Return the exact totals of each group and step that are not 0."""
        return self._query(self._bounds.from_ms, measures, by, step_ms, {}).rows

    def round_step_ms(self, steps_max: int) -> int:
        """Return the shortest round step that the rollups have and that gives few enough steps."""
        finest_ms = self._resolution_ms(self.start_ms)
        least_ms = max(finest_ms, (self.until_ms - self.start_ms) // (steps_max - 2) + 1)
        return next((step for step in _ROUND_STEPS_MS if step >= least_ms), _ROUND_STEPS_MS[-1])

    def under(self, quota: str) -> History:
        """Return the same period for a quota's subtree."""
        view = View(quota, self.view.level, has_fleet=False)
        return History(self.reader, view, self._bounds.from_ms, self.until_ms)

    def across_pools(self) -> History:
        """Return the same history without the view's pool."""
        whole = copy(self)
        whole.view = self.view._replace(pool="")
        return whole

    def split(self, times: Iterable[int]) -> Iterator[tuple[int, History]]:
        """Cut the period as near to ascending times as the rollups allow. Yield (time, part)."""
        first_ms = self._bounds.from_ms
        starts = {first_ms: first_ms}
        last_ms = self._end_ms - 1 if self._end_ms else self.until_ms
        for at_ms in times:
            if first_ms < at_ms <= last_ms:
                starts[max(first_ms, _kept_time(self.reader, at_ms))] = at_ms
        ends = [*list(starts)[1:], self._end_ms]
        for (from_ms, at_ms), end_ms in zip(starts.items(), ends, strict=True):
            yield at_ms, self._between(from_ms, end_ms)

    def _between(self, from_ms: int, end_ms: int) -> History:
        part = copy(self)  # It shares the warnings.
        part._bounds = replace(self._bounds, from_ms=from_ms)
        part._end_ms = end_ms
        part.until_ms = end_ms or self.now_ms
        part.start_ms = min(max(from_ms, self._bounds.first_ms or part.until_ms), part.until_ms)
        return part

    def warn(self, text: str) -> None:
        self._warnings[text] = None

    def warnings(self) -> Iterator[str]:
        yield from self._warnings

    def period(self) -> analytics_pb2.AnalysisPeriod:
        restores = (min(end_ms, self.until_ms) for _, end_ms in self._bounds.lost)
        return analytics_pb2.AnalysisPeriod(
            from_ms=self._bounds.from_ms,
            until_ms=self.until_ms,
            complete_from_ms=max(self._bounds.complete_from_ms, self.kept_from_ms, *restores),
            first_ms=self.start_ms,
        )

    def _resolution_ms(self, at_ms: int) -> int:
        age_ms = self.now_ms - at_ms
        return next((step for beyond_ms, step in _RESOLUTIONS_MS if age_ms >= beyond_ms), 1)

    def _query(
        self,
        from_ms: int,
        measures: Group,
        by: Group,
        step_ms: int,
        filters: Mapping[str, Sequence[object]],
    ) -> Result:
        view = self.view
        if view.pool:
            filters = {**filters, POOL: (view.pool,)}
            # Only the capacity model knows the pool of a rejected request.
            measures = tuple("refused" if each == "rejections" else each for each in measures)
        result = self.reader.query(
            Query(measures, from_ms, self._end_ms, by, step_ms, filters, view.quota, view.level)
        )
        if result.complete_from_ms > from_ms:
            complete_from_ms = min(result.complete_from_ms, result.until_ms)
            self.kept_from_ms = max(self.kept_from_ms, complete_from_ms)
        self._warnings.update(dict.fromkeys(result.warnings))
        return result


def _kept_time(reader: Reader, at_ms: int) -> int:
    """Round a time down to one at which the rollups can be cut."""
    return reader.query(Query((), at_ms)).from_ms


def locate_quota(reader: Reader, view: View) -> View | None:
    """Find the depth of a deleted quota in the usage that the caller may see, or return None."""
    if view.level != UNKNOWN_LEVEL:
        return view
    measures = ("allocated", "reserved", "api_usage", "api_billed", "waiting", "rejections")
    # At level 0, the team is the highest quota whose name the caller may know.
    rows = reader.query(Query(measures, 0, group_by=(PATH, TEAM), under=view.quota, level=0)).rows
    depths = [
        path.index(view.quota)
        for path, top in (row.group for row in rows)
        if path.index(top) <= path.index(view.quota)
    ]
    return view._replace(level=max(depths) + 1) if depths else None


def unit_hours(kind: str, unit_ms: float) -> float:
    """Convert canonical unit-milliseconds to hours of one display unit."""
    return unit_ms / unit_scale(kind) / HOUR_MS
