"""Rank the causes of waiting and rejections."""

from collections import Counter, defaultdict
from typing import Final

from raftalloc.analytics.analysis.budget_causes import name_budget_owner
from raftalloc.analytics.analysis.capacity import Blocked, CapacityModel
from raftalloc.analytics.analysis.history import History, View
from raftalloc.analytics.analysis.remedies import Remedies
from raftalloc.analytics.analysis.wording import describe_cause_in, split_name
from raftalloc.analytics.rollups.measures import BLOCKER, DAY_MS, MINUTE_MS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.scheduling.blockers import BUDGET, Blocker

DEFAULT_PERIOD_MS: Final = DAY_MS
DEFAULT_LIMIT: Final = 10
LIMIT_MAX: Final = 1_000
REJECTION_MS_MIN: Final = MINUTE_MS


def analyze(
    reader: Reader, view: View, request: analytics_pb2.BottlenecksRequest
) -> analytics_pb2.BottlenecksResponse:
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    model = CapacityModel(history)
    totals = history.totals(("waiting", "throttled_ms", "rejections", "blocked"), (BLOCKER,))
    wait_ms = Counter({key: queued + calls for (key,), (queued, calls, *_) in totals.items()})
    rejections = Counter({key: count for (key,), (_, _, count, _) in totals.items()})
    # The scheduler's cause stands only where the model has none: for calls, and in older rollups.
    by_cause: dict[str, list[Blocked]] = defaultdict(list)
    for each in model.blocked():
        by_cause[each.cause].append(each)
        wait_ms[each.form.recorded] -= each.wait_ms
        rejections[each.form.recorded] -= each.rejections
    wait_ms = +wait_ms
    rejections = +rejections
    for key, rows in by_cause.items():
        wait_ms[key] += sum(each.wait_ms for each in rows)
        rejections[key] += sum(each.rejections for each in rows)
    # Throttled callers poll, so only queued requests have one count per wait.
    waits = [(queued, count) for queued, _, _, count in totals.values() if queued]
    mean_ms = sum(each for each, _ in waits) / max(1, sum(each for _, each in waits))
    weight_ms = max(REJECTION_MS_MIN, mean_ms)
    impacts = {key: wait_ms[key] + weight_ms * rejections[key] for key in wait_ms + rejections}
    ranked = sorted(impacts, key=lambda key: (-impacts[key], key))[: request.limit or DEFAULT_LIMIT]
    remedies = Remedies(model, ranked, weight_ms)
    impact = sum(impacts.values())
    found = []
    for key in ranked:
        reader.check_deadline()
        bottleneck = remedies.suggest(cause := Blocker.decode(key), by_cause[key])
        bottleneck.cause, bottleneck.kind = cause.type, cause.kind
        bottleneck.name, bottleneck.scope, bottleneck.gpu_models[:] = split_name(cause)
        bottleneck.providers[:] = remedies.rank_providers(cause)
        bottleneck.description = describe_cause_in(model.inventory.fleet, cause)
        bottleneck.wait_seconds, bottleneck.rejections = wait_ms[key] / 1000, rejections[key]
        bottleneck.share = impacts[key] / impact
        if cause.type == BUDGET:
            name_budget_owner(model, cause, bottleneck)
        found.append(bottleneck)
    if found and history.start_ms < model.since_ms:
        history.warn(
            "waits from before the upgrade keep their first cause, and get no sized advice"
        )
    return analytics_pb2.BottlenecksResponse(
        period=history.period(),
        bottlenecks=found,
        wait_seconds=sum(wait_ms.values()) / 1000,
        rejections=sum(rejections.values()),
        rejection_weight_seconds=weight_ms / 1000,
        warnings=history.warnings(),
    )
