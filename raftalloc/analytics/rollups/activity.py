"""Count the self-contained events: rejections, API calls and holders' use reports."""

from collections import Counter
from typing import Final, assert_never

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.budget_scopes import scoped_blocker
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.labels import Labels, supply_labels
from raftalloc.analytics.rollups.measures import (
    BLOCKER,
    BUCKET,
    KIND,
    MODEL,
    POOL,
    PROVIDER,
    SIZE,
    bucket_bound,
)
from raftalloc.analytics.rollups.spans import count_span
from raftalloc.core.model.accounting.billing import COMMITTED, CallsBilled
from raftalloc.core.model.accounting.costs import UseReported
from raftalloc.core.model.events import Refused
from raftalloc.core.model.throttling.throttle_events import CallThrottled, HoldExpired, RateDrawn

ActivityEvent = Refused | RateDrawn | HoldExpired | CallThrottled | UseReported | CallsBilled
CPU_BURST_MAX: Final = 4
"""CPU use above this multiple of a report's mean is brief, and a job can do without it."""


def count_activity(at_ms: int, event: ActivityEvent, labels: Labels, facts: Facts) -> None:
    match event:
        case Refused():
            if blocker := scoped_blocker(event):
                owner = labels.owner(event.agent_type, event.agent_id, event.workflow_id)
                facts.add(at_ms, measures.REJECTIONS, {**owner, BLOCKER: blocker}, 1)
        case RateDrawn() | HoldExpired():
            agent = event.agent if isinstance(event, RateDrawn) else ""
            for dimension, amount in event.charged:
                owner = labels.owner(event.agent_type, agent, event.workflow)
                used = {**owner, PROVIDER: event.name, KIND: dimension}
                facts.add(at_ms, measures.API_USAGE, used, amount)
                facts.add(at_ms, measures.API_METERED, used, amount * event.metered)
        case CallsBilled():
            _count_bill(at_ms, event, labels, facts)
        case CallThrottled():
            owner = labels.owner(event.agent_type, "", "")
            caller = {**owner, BLOCKER: scoped_blocker(event), POOL: ""}
            facts.add(at_ms, measures.BLOCKED if event.wait_ms else measures.REJECTIONS, caller, 1)
            facts.add(at_ms, measures.THROTTLED_MS, caller, event.wait_ms)
        case UseReported():
            _count_use(at_ms, event, labels, facts)
        case _:
            assert_never(event)


def _count_bill(at_ms: int, event: CallsBilled, labels: Labels, facts: Facts) -> None:
    estimated = Counter(dict(event.estimated))
    estimated.subtract(dict(event.withdrawn))
    reported = dict(event.reported)
    for dimension in {**reported, **estimated}:
        if dimension.startswith(COMMITTED):
            continue
        owner = labels.owner(event.agent_type, event.agent, event.workflow)
        model = labels.admissions[MODEL].admit(event.model)
        used = {**owner, PROVIDER: event.name, MODEL: model, KIND: dimension}
        facts.add(
            at_ms, measures.API_BILLED, used, reported.get(dimension, 0) + estimated[dimension]
        )
        facts.add(at_ms, measures.API_ESTIMATED, used, estimated[dimension])


def _count_use(at_ms: int, event: UseReported, labels: Labels, facts: Facts) -> None:
    owner = labels.owner(event.agent_type, event.agent_id, event.workflow_id)
    site = labels.site(event.node_id)
    for (kind, requested), (_, used), (_, peak) in zip(
        event.requested, event.used, event.peak, strict=True
    ):
        size = labels.admissions[SIZE].admit(str(requested))
        window_ms = event.window_ms
        part = {**owner, **supply_labels(site, kind), SIZE: size, BUCKET: str(bucket_bound(peak))}
        facts.add(at_ms, measures.REPORTED_MS, part, window_ms)
        count_span(facts, at_ms, measures.REPORTED_REQUESTED, part, requested, window_ms)
        count_span(facts, at_ms, measures.REPORTED_USED, part, used, window_ms)
        need = min(peak, CPU_BURST_MAX * used) if kind == "cpu" else peak
        by_need, by_peak = ({**part, BUCKET: _use_bucket(each, requested)} for each in (need, peak))
        count_span(facts, at_ms, measures.SIZE_MS, by_need, 1, window_ms)
        facts.add(at_ms, measures.SIZE_USED, by_peak, used * window_ms)


def _use_bucket(amount: int, requested: int) -> str:
    """Round up, but not past the request: a bucket above it means that the holder exceeded it."""
    bound = bucket_bound(amount)
    return str(bound if amount > requested else min(bound, requested))
