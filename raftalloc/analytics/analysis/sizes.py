"""Suggest a size for each size that an agent type requests, from its holders' use reports.

A job that gets too little CPU only slows down, so CPU follows a percentile. Too little of any other
kind can kill it, so those follow the highest peak.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final

from raftalloc.analytics.analysis.history import Group, History, unit_hours
from raftalloc.analytics.rollups.measures import (
    AGENT_TYPE,
    BUCKET,
    DAY_MS,
    KIND,
    MINUTE_MS,
    OTHERS,
    SHAPE,
    SIZE,
)
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.quantities import GPU, base_kind, display_unit, unit_scale
from raftalloc.errors import InvalidRequest

REDUCE: Final = "reduce"
INCREASE: Final = "increase"
KEEP: Final = "keep"
NO_ADVICE: Final = "none"

HEADROOM: Final = 1.15
CPU_PERCENTILE: Final = 0.95
CPU_TOLERANCE: Final = 1.25
"""Samples of a job that fully uses its cores are often a little above them."""
REDUCTION_MIN: Final = 0.1
REPORTED_MINUTES_MIN: Final = 10
COVERAGE_MIN: Final = 0.9
CPU_COVERAGE_MIN: Final = 0.5
PEAK_HISTORY_MS: Final = 30 * DAY_MS
"""A short period must not hide the peak of a nightly or monthly run."""
_CPU: Final = "cpu"
_KEY: Final = (AGENT_TYPE, KIND, SIZE)


def suggest_sizes(history: History) -> list[analytics_pb2.SizeSuggestion]:
    """Return a row for each agent type, kind and requested size that has use reports."""
    try:
        return list(_suggest(history))
    except InvalidRequest:  # A query had too many rows. The rest of the report is still of use.
        history.warn("there are too many different sizes to suggest any; select a quota")
        return []


def _suggest(history: History) -> Iterator[analytics_pb2.SizeSuggestion]:
    selected = reported = history.spread(("size_ms",), _KEY)
    if not selected:
        return
    if history.view.pool:  # The same request can also run in other pools.
        history = history.across_pools()
        reported = history.spread(("size_ms",), _KEY)
    held_ms = _held_ms(history, tuple({agent_type for agent_type, _, _ in reported}))
    # Advice is for future jobs, so the reports after the period count too.
    later = history.since(history.period().from_ms)
    needs = _histograms(later, "size_ms")
    uses = _histograms(later, "size_used")
    recent = _histograms(history.since(max(0, history.now_ms - PEAK_HISTORY_MS)), "size_ms")
    for key, (total_ms,) in reported.items():
        agent_type, kind, size = key
        if key not in selected:
            continue
        if size == OTHERS:
            history.warn("there were too many different sizes, so some have no suggestion")
            continue
        scale = unit_scale(kind)
        reported_ms = min(total_ms, held_ms[key] or total_ms)
        peak = max(needs[key] | uses[key] | ({} if kind == _CPU else recent[key]))
        row = analytics_pb2.SizeSuggestion(
            agent_type=agent_type,
            kind=kind,
            unit=display_unit(kind),
            requested=int(size) / scale,
            used=sum(uses[key].values()) / sum(needs[key].values()) / scale,
            peak=peak / scale,
            coverage=reported_ms / held_ms[key] if held_ms[key] else 0,
        )
        need = (_percentile(needs[key], CPU_PERCENTILE) if kind == _CPU else peak) / scale
        fitted = _round_size(kind, need * HEADROOM)
        row.advice, row.note = _advise(row, need, fitted, reported_ms)
        row.suggested = fitted if row.advice in (REDUCE, INCREASE) else row.requested
        saved_ms = min(reported_ms, selected[key][0])
        row.saving_hours = unit_hours(kind, (row.requested - row.suggested) * scale * saved_ms)
        yield row


def _advise(
    row: analytics_pb2.SizeSuggestion, need: float, fitted: float, reported_ms: int
) -> tuple[str, str]:
    """Return the advice and its reason. One report proves a shortage, but not a surplus."""
    is_cpu = row.kind == _CPU
    if need > row.requested * (CPU_TOLERANCE if is_cpu else 1):
        return INCREASE, "use exceeded the request"
    if fitted > row.requested * (1 - REDUCTION_MIN):
        return KEEP, ""
    if base_kind(row.kind) == GPU:
        return NO_ADVICE, "GPU memory use is unknown"
    if row.coverage < (least := CPU_COVERAGE_MIN if is_cpu else COVERAGE_MIN):
        return NO_ADVICE, f"reports cover under {least:.0%}"
    if reported_ms < REPORTED_MINUTES_MIN * MINUTE_MS:
        return NO_ADVICE, f"under {REPORTED_MINUTES_MIN} minutes of reports"
    return REDUCE, ""


def _held_ms(history: History, agent_types: Group) -> Counter[Group]:
    """Return the total time of the allocations of each size, whether or not they reported."""
    held: Counter[Group] = Counter()
    totals: Mapping[Any, Any] = history.totals(
        ("allocations",), (AGENT_TYPE, SHAPE), agent_type=agent_types
    )
    unsized = {agent_type: ms for (agent_type, shape), (ms,) in totals.items() if shape == OTHERS}
    for (agent_type, shape), (held_ms,) in totals.items():
        for kind, _, amount in () if shape == OTHERS else shape:
            held[agent_type, kind, str(amount)] += held_ms
    return Counter({key: held_ms + unsized.get(key[0], 0) for key, held_ms in held.items()})


def _histograms(history: History, measure: str) -> dict[Group, dict[int, int]]:
    histograms: dict[Group, dict[int, int]] = defaultdict(dict)
    for key, (weight,) in history.totals((measure,), (*_KEY, BUCKET)).items():
        histograms[key[:-1]][int(key[-1])] = weight
    return histograms


def _percentile(histogram: Mapping[int, int], fraction: float) -> int:
    left = fraction * sum(histogram.values())
    return next(each for each in sorted(histogram) if (left := left - histogram[each]) <= 0)


def _round_size(kind: str, amount: float) -> float:
    """Round up to two significant digits, and to a size that can be requested."""
    if unit_scale(kind) == 1 or (kind == GPU and amount > 1):
        return max(1, math.ceil(amount))
    decimals = min(2, 1 - math.floor(math.log10(max(amount, 0.01))))
    return round(max(1, math.ceil(amount * 10.0**decimals)) / 10.0**decimals, 2)
