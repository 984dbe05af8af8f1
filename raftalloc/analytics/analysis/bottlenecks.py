"""Rank the causes of waiting and rejections, and suggest a change for each."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.history import History, Reader, View
from raftalloc.analytics.rollups.measures import BLOCKER, DAY_MS, KIND, MINUTE_MS
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model import blockers, throttle
from raftalloc.core.model.blockers import Blocker
from raftalloc.core.model.quantities import display_unit, is_valid_kind, unit_scale

DEFAULT_PERIOD_MS: Final = DAY_MS
DEFAULT_LIMIT: Final = 10
LIMIT_MAX: Final = 1_000
REJECTION_MS_MIN: Final = MINUTE_MS
_STEPS: Final = 200

_WORDING: Final = {
    blockers.RESOURCE: ("{kind} capacity", "add {amount}"),
    blockers.POOL: ("{kind} in pool {name}", "add {amount} to pool {name}"),
    blockers.DEDICATED_POOL: (
        "{kind} held by {pool}",
        "add {amount} outside that pool, or move its idle nodes out",
    ),
    blockers.QUOTA: ("{kind} limit of quota {name}", "raise the limit by {amount}"),
    blockers.AGENT_LIMIT: ("per-agent {kind} limit of quota {name}", "raise the limit by {amount}"),
    blockers.BORROWING: (
        "{kind} that quota {name} may borrow",
        "raise the nominal quota by {amount}",
    ),
    blockers.BUDGET: ("{kind} budget of quota {name}", "raise the budget, or shorten durations"),
    blockers.RATE_LIMIT: ("{kind} rate limit of {name}", "raise the rate, or spread the calls"),
    blockers.PROVIDER_HEALTH: ("provider {name} ({kind})", "see `raftalloc limit show`"),
    blockers.NODE_LOAD: (
        "nodes throttled for {kind} load",
        "raise the {kind} threshold, or request sizes that match actual use",
    ),
    blockers.PLACEMENT: (
        "requests that no node can satisfy ({kind})",
        "correct the requests, or add a node that matches them",
    ),
    blockers.PREEMPTION: ("restarts after preemption", "raise their priority, or add capacity"),
    blockers.UNKNOWN: (
        "requests queued under rules version 1",
        "run `raftalloc admin raise-rules 2` to record causes",
    ),
}
"""The description and suggestion for each type of blocker."""
_UNNAMED_KINDS: Final = {blockers.QUOTA: "allocation", blockers.AGENT_LIMIT: "allocation"}


def analyze(
    reader: Reader, view: View, request: analytics_pb2.BottlenecksRequest
) -> analytics_pb2.BottlenecksResponse:
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    totals = history.totals(("waiting", "throttled_ms", "rejections", "blocked"), (BLOCKER,))
    wait_ms = {key: queued + throttled for (key,), (queued, throttled, *_) in totals.items()}
    rejections = {key: count for (key,), (_, _, count, _) in totals.items()}
    # Throttled callers poll, so only queued requests have one count per wait.
    waits = [(queued, count) for queued, _, _, count in totals.values() if queued]
    mean_ms = sum(each for each, _ in waits) / max(1, sum(each for _, each in waits))
    weight_ms = max(REJECTION_MS_MIN, mean_ms)
    impacts = {key: wait_ms[key] + weight_ms * rejections[key] for key in wait_ms}
    ranked = sorted(filter(impacts.get, impacts), key=lambda key: (-impacts[key], key))
    ranked = ranked[: request.limit or DEFAULT_LIMIT]
    increases, impact = _suggest_increases(history, ranked), sum(impacts.values())
    found = []
    for key in ranked:
        bottleneck = _describe(Blocker.decode(key), increases.get(key, 0))
        bottleneck.wait_seconds, bottleneck.rejections = wait_ms[key] / 1000, rejections[key]
        bottleneck.share = impacts[key] / impact
        found.append(bottleneck)
    return analytics_pb2.BottlenecksResponse(
        period=history.period(),
        bottlenecks=found,
        wait_seconds=sum(wait_ms.values()) / 1000,
        rejections=sum(rejections.values()),
        rejection_weight_seconds=weight_ms / 1000,
        warnings=history.warnings(),
    )


def _suggest_increases(history: History, keys: Sequence[str]) -> dict[str, int]:
    """Return the mean unmet demand while each blocker was active, in whole display units.

    A rejected request is assumed to need as much as the mean grant. The result fits at least one
    pending request, and otherwise at most doubles the highest usage.
    """
    sized = tuple(
        key
        for key in keys
        if is_valid_kind((blocker := Blocker.decode(key)).kind)
        and "{amount}" in _WORDING[blocker.type][1]
    )
    if not sized:
        return {}
    step_ms = history.round_step_ms(_STEPS)
    measures = ("waiting", "blocked_demand", "rejections")
    steps = history.steps(measures, (BLOCKER,), step_ms, blocker=sized)
    usage = history.steps(("allocated",), (KIND,), step_ms).groups
    (grants,) = history.totals(("grants",)).get((), (0,))
    increases = {}
    for (key,), (waiting, demand, rejections) in steps.groups.items():
        kind = Blocker.decode(key).kind
        (allocated,) = usage.get((kind,), np.zeros((1, len(waiting))))
        unmet = demand.sum() + rejections.sum() * allocated.sum() / max(grants, 1)
        active_ms = steps.lengths_ms[(waiting > 0) | (rejections > 0)].sum()
        amount = min(unmet / active_ms, (allocated / steps.lengths_ms).max())
        amount = max(amount, demand.sum() / max(waiting.sum(), 1))
        increases[key] = max(1, math.ceil(round(amount / unit_scale(kind), 6)))
    return increases


def _describe(blocker: Blocker, increase: int) -> analytics_pb2.Bottleneck:
    name, _, scope = blocker.name.partition(blockers.SCOPE_SEPARATOR)
    kind = blocker.kind
    words = {
        "kind": kind or _UNNAMED_KINDS.get(blocker.type, "free"),
        "name": throttle.describe_limit(name, scope.rstrip(":")),
        "pool": f"dedicated pool {name}" if name else "another tenant's pool",
        "amount": describe_amount(kind, increase) if increase else "what the requests need",
    }
    if not kind and blocker.type == blockers.DEDICATED_POOL:
        words["kind"], words["amount"] = "capacity", "nodes"
    description, suggestion = (each.format_map(words) for each in _WORDING[blocker.type])
    if scope == throttle.ALLOCATION_PREFIX:
        suggestion = "request a higher rate in the allocations"
    return analytics_pb2.Bottleneck(
        cause=blocker.type,
        kind=kind,
        name=name,
        scope=scope,
        description=description,
        suggestion=suggestion,
        increase=increase,
    )


def describe_amount(kind: str, amount: float) -> str:
    """Format an amount as `2 GPUs`, `1 core` or `8 GB of memory`."""
    unit, number = display_unit(kind), f"{amount:.2f}".rstrip("0").rstrip(".")
    if unit in ("cores", "GPUs") and "." not in kind:
        return f"{number} {unit[:-1] if amount == 1 else unit}"
    return f"{number} {unit} of {kind}"
