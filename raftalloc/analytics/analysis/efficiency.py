"""Compare requested with used resources, and measure the capacity that did no useful work."""

from collections.abc import Iterator
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.history import History, View, unit_hours
from raftalloc.analytics.analysis.sizes import suggest_sizes
from raftalloc.analytics.rollups.measures import BLOCKER, DAY_MS, KIND
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.quantities import display_unit
from raftalloc.core.model.scheduling import blockers

DEFAULT_PERIOD_MS: Final = 7 * DAY_MS
SIZES_MAX: Final = 1_000
FINE_STEPS: Final = 3_000
"""Steps for measures that depend on what happened at the same time."""
_CAPACITY_BLOCKERS: Final = (blockers.RESOURCE, blockers.POOL, blockers.DEDICATED_POOL)


def analyze(
    reader: Reader, view: View, request: analytics_pb2.EfficiencyRequest
) -> analytics_pb2.EfficiencyResponse:
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    kinds = list(_measure_kinds(history))
    sizes = sorted(suggest_sizes(history), key=lambda each: (each.kind, -each.saving_hours))
    if len(sizes) > SIZES_MAX:
        history.warn(f"only the {SIZES_MAX} largest of {len(sizes)} size suggestions are listed")
        threshold = sorted(abs(each.saving_hours) for each in sizes)[-SIZES_MAX]
        sizes = [each for each in sizes if abs(each.saving_hours) >= threshold][:SIZES_MAX]
    if not sizes and any(each.reported_hours for each in kinds):
        history.warn("use reports from before version 0.3.0 give no size suggestions")
    elif not sizes and any(each.allocated_hours for each in kinds):
        history.warn(
            "no holder reported its use in this period; use `raftalloc run` or Allocation.report_use"
        )
    return analytics_pb2.EfficiencyResponse(
        period=history.period(), kinds=kinds, sizes=sizes, warnings=history.warnings()
    )


def _measure_kinds(history: History) -> Iterator[analytics_pb2.KindEfficiency]:
    has_fleet = history.view.has_fleet
    measures = ("allocated", "reported_requested", "reported_used", "reserved", "lost_work")
    totals = history.spread(measures + ("capacity",) * has_fleet, (KIND,))
    stranded = _stranded_unit_ms(history) if has_fleet else {}
    loads = history.totals(("measured", "measured_capacity"), (KIND,)) if has_fleet else {}
    for (kind,), values in sorted(totals.items()):
        measured, measured_capacity = loads.get((kind,), (0, 0))
        allocated, reported, used, reserved, lost, *capacity = (
            unit_hours(kind, each) for each in values
        )
        yield analytics_pb2.KindEfficiency(
            kind=kind,
            unit=display_unit(kind),
            capacity_hours=sum(capacity),
            allocated_hours=allocated,
            reported_hours=reported,
            used_hours=used,
            efficiency=used / reported if reported else None,
            idle_reserved_hours=reserved,
            preempted_hours=min(lost, allocated),
            measured_hours=unit_hours(kind, measured),
            measured_capacity_hours=unit_hours(kind, measured_capacity),
            stranded_hours=unit_hours(kind, stranded.get(kind, 0)),
        )


def _stranded_unit_ms(history: History) -> dict[str, float]:
    """Estimate the idle capacity that pending requests wanted but could not use.

    Requests that waited for a quota do not count. The rollups split only the number of requests by
    blocker, so their share of the pending amounts is taken to be their share of that number.
    """
    waiting = [key for (key,) in history.totals(("waiting",), (BLOCKER,))]
    for_capacity = tuple(
        key for key in waiting if blockers.Blocker.decode(key).type in _CAPACITY_BLOCKERS
    )
    if not for_capacity:
        return {}
    step_ms = history.round_step_ms(FINE_STEPS)
    blocked = history.steps(("waiting",), (), step_ms, blocker=for_capacity).groups
    everyone = history.steps(("waiting",), (), step_ms).groups
    if not blocked:
        return {}
    share = blocked[()][0] / np.maximum(everyone[()][0], 1)
    return {
        kind: float(np.clip(idle, 0, pending * share).sum())
        for (kind,), (idle, pending) in history.steps(
            ("idle", "pending"), (KIND,), step_ms
        ).groups.items()
    }
