"""Time series of capacity, demand and request outcomes."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.capacity import CapacityModel
from raftalloc.analytics.analysis.forecaster import Floats
from raftalloc.analytics.analysis.history import Group, History, Steps, View
from raftalloc.analytics.analysis.longest_wait import longest_waits_ms
from raftalloc.analytics.rollups.bills import BILL_MEASURES, collect_bills
from raftalloc.analytics.rollups.capacity.inventory import ANY, Series
from raftalloc.analytics.rollups.capacity.peaks import ALLOCATED
from raftalloc.analytics.rollups.measures import DAY_MS, KIND, OTHERS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.billing import COSTED, TOKEN_DIMENSIONS
from raftalloc.core.model.quantities import display_unit, unit_scale
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.errors import InvalidRequest

GROUPINGS: Final = ("team", "agent_type", "workflow", "pool")
DEFAULT_PERIOD_MS: Final = 7 * DAY_MS
DEFAULT_STEPS: Final = 200
STEPS_MAX: Final = 2_000
GROUPS_MAX: Final = 10
"""Per kind. The smaller groups are combined."""
_TENANT_LEVELS: Final = ("allocated", "reserved", "pending")


def analyze(
    reader: Reader, view: View, request: analytics_pb2.TrendsRequest
) -> analytics_pb2.TrendsResponse:
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    step_ms = request.step_ms or history.round_step_ms(DEFAULT_STEPS)
    if (count := (history.until_ms - history.start_ms) // step_ms) > STEPS_MAX:
        remedy = f"use a longer step or a shorter period, for at most {STEPS_MAX} steps"
        raise InvalidRequest("step_ms", f"gives {count} steps", remedy)
    kinds: dict[str, Group] = {KIND: (request.kind,)} if request.kind else {}
    metrics = ("capacity",) * view.has_fleet + _TENANT_LEVELS
    metrics += ("measured",) * view.has_fleet
    levels = history.steps(metrics, (KIND,), step_ms, **kinds)
    trends: list[analytics_pb2.Trend] = []
    for (kind,), totals in sorted(levels.groups.items()):
        trends += _level_trends(levels, metrics, totals, kind)
    if view.has_fleet:
        _raise_to_true_peaks(history, trends)
    if request.by:
        trends += _group_trends(history, levels, request.by, kinds)
    trends += _outcome_trends(history, step_ms)
    trends += _api_trends(history, step_ms)
    if request.kind and not levels.groups:
        history.warn(f"there was no {request.kind} in this period")
    return analytics_pb2.TrendsResponse(
        period=history.period(),
        start_ms=levels.start_ms,
        step_ms=step_ms,
        trends=trends,
        warnings=history.warnings(),
    )


def _raise_to_true_peaks(history: History, trends: Sequence[analytics_pb2.Trend]) -> None:
    """Give the allocated amounts their highest value at any instant, which the means of steps hide."""
    pool = history.view.pool or ANY
    allocated = {Series(each.kind, pool): each for each in trends if each.metric == ALLOCATED}
    _, peaks = CapacityModel(history).hourly_peaks(ALLOCATED, list(allocated))
    for series in allocated.keys() & peaks.keys():
        trend = allocated[series]
        trend.peak = max(trend.peak, peaks[series].max() / unit_scale(series.kind))


def _level_trends(
    steps: Steps, metrics: Group, totals: Floats, kind: str, group: str = ""
) -> Iterator[analytics_pb2.Trend]:
    """Yield the mean amount per step. Metrics other than `allocated` are omitted if always 0."""
    for metric, unit_ms in zip(metrics, totals, strict=True):
        if metric == "allocated" or unit_ms.any():
            trend = _build_trend(steps, unit_ms / unit_scale(kind), steps.lengths_ms)
            trend.metric = metric
            trend.kind = kind
            trend.group = group
            trend.unit = display_unit(kind)
            yield trend


def _group_trends(
    history: History, levels: Steps, by: str, kinds: dict[str, Group]
) -> Iterator[analytics_pb2.Trend]:
    """Yield the largest groups of each kind. The totals in `levels` give the remainder."""
    metrics = ("allocated", "pending")
    totals = history.totals(metrics, (KIND, by), **kinds)
    for (kind,), overall in sorted(levels.groups.items()):
        sizes = {name: sum(each) for (of, name), each in totals.items() if of == kind}
        largest = sorted(sizes.keys() - {OTHERS}, key=lambda name: (-sizes[name], name))[
            :GROUPS_MAX
        ]
        if not largest:
            continue
        steps = history.steps(metrics, (by,), levels.step_ms, kind=(kind,), **{by: tuple(largest)})
        if steps.start_ms != levels.start_ms:
            history.warn(f"the split by {by} is not kept at this step for the whole period")
            return
        for name in largest:
            if (name,) in steps.groups:
                yield from _level_trends(
                    steps, metrics, steps.groups[name,], kind, name or "(none)"
                )
        if len(sizes) > len(largest):
            first = int(history.view.has_fleet)  # The capacity comes before them.
            rest = overall[[first + _TENANT_LEVELS.index(each) for each in metrics]]
            rest -= sum(steps.groups.values())
            yield from _level_trends(steps, metrics, np.maximum(rest, 0), kind, OTHERS)


def _outcome_trends(history: History, step_ms: int) -> Iterator[analytics_pb2.Trend]:
    steps = history.steps(
        ("grants", "rejections", "preemptions", "waited_ms", "waiting"), (), step_ms
    )
    if () not in steps.groups:
        return
    grants, rejections, preemptions, waited_ms, _ = steps.groups[()]
    counts = {"grants": grants, "rejections": rejections, "preemptions": preemptions}
    for metric, values in counts.items():
        trend = _build_trend(steps, values, np.ones(len(values)))
        trend.metric = metric
        trend.unit = "per step"
        yield trend
    trend = _build_trend(steps, waited_ms / 1000, grants)
    trend.metric = "mean_wait"
    trend.unit = "s"
    yield trend
    trend = _build_trend(steps, longest_waits_ms(history, step_ms) / 1000, np.ones(len(grants)))
    trend.metric = "longest_wait"
    trend.unit = "s"
    yield trend


def _api_trends(history: History, step_ms: int) -> Iterator[analytics_pb2.Trend]:
    steps = history.steps(BILL_MEASURES, (KIND,), step_ms)
    bills = collect_bills(
        ((str(step), "", "", COSTED.get(dimension, dimension)), values)
        for (dimension,), totals in steps.groups.items()
        for step, values in enumerate(totals.T.tolist())
    )
    for metric, dimensions in (("api_requests", (REQUESTS,)), ("api_tokens", TOKEN_DIMENSIONS)):
        values = np.zeros(len(steps.lengths_ms))
        for (step, _, _), bill in bills.items():
            values[int(step)] = sum(bill.counts[each] for each in dimensions)
        if values.any():
            trend = _build_trend(steps, values, np.ones(len(values)))
            trend.metric = metric
            trend.unit = "per step"
            yield trend


def _build_trend(steps: Steps, totals: Floats, weights: Floats) -> analytics_pb2.Trend:
    """Describe the series `totals / weights`, whose mean is weighted likewise."""
    values = totals / np.maximum(weights, 1)
    is_whole = (steps.lengths_ms == steps.step_ms) & (weights > 0)
    return analytics_pb2.Trend(
        values=values.tolist(),
        mean=totals.sum() / max(weights.sum(), 1),
        peak=values.max(),
        change_per_day=_change_per_day(np.where(is_whole, values, np.nan), steps.step_ms),
        gaps=np.flatnonzero(weights == 0).tolist(),
    )


def _change_per_day(values: Floats, step_ms: int) -> float | None:
    """Compare steps that are whole weeks apart, so that neither nights nor weekends tilt the result."""
    cycle_ms = math.lcm(step_ms, 7 * DAY_MS)
    lag = cycle_ms // step_ms
    changes = values[lag:] - values[:-lag]
    changes = changes[~np.isnan(changes)]
    if len(changes) * step_ms >= DAY_MS:
        return float(changes.mean() * DAY_MS / cycle_ms)
    # Within one week, the median of three or more daily changes leaves out both ends of the weekend.
    known = np.flatnonzero(~np.isnan(values))
    days = len(known) * step_ms // DAY_MS
    per_day = DAY_MS // step_ms
    if DAY_MS % step_ms or days < 4 or (np.diff(known) > 1).any():
        return None
    by_day = values[known[-days * per_day :]].reshape(days, per_day)
    return float(np.median(np.diff(by_day, axis=0), axis=0).mean())
