"""Select and redact the events that a scoped caller may see.

An event type that is not listed here is hidden, so a new one cannot leak by omission.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final, get_args

from raftalloc.core.access.owners import event_owner
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model import events, rejections
from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.cluster import recovery
from raftalloc.core.model.events import Event
from raftalloc.core.model.fleet import card_cordons, pools
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quotas import adjustments, quota_spec
from raftalloc.core.model.scheduling.blockers import hide_foreign_pool
from raftalloc.core.model.throttling import throttle_events

_SHARED: Final = (
    events.KindDefined,
    events.LeaderTook,
    events.QueueSet,
    events.RulesSwitched,
    recovery.SchedulingPaused,
    recovery.SchedulingResumed,
)
_NODE_EVENTS: Final = (
    card_cordons.CardCordoned,
    card_cordons.CardUncordoned,
    events.NodeContactChanged,
    events.NodeMeasured,
    events.NodeRegistered,
    events.NodeRemoved,
    events.NodeStateChanged,
    events.NodeThrottled,
    events.NodeUnthrottled,
)
_QUOTA_EVENTS: Final = (
    adjustments.AdjustmentEnded,
    events.BudgetDelegated,
    events.BudgetReached,
    events.BudgetRenewed,
    events.SpendingAdjusted,
    events.EarlierSpendingAwaited,
    adjustments.QuotaAdjusted,
    quota_spec.QuotaBurst,
    quota_spec.QuotaOverrun,
)
_WORK_FIELDS: Final = ("allocation_id", "request_id", "reservation_id")
_WORK_FIELD_BY_TYPE: Final = {
    kind: next((name for name in _WORK_FIELDS if hasattr(kind, name)), "")
    for kind in get_args(Event)
}


def work_id(event: Event) -> int:
    """Return the allocation, request or reservation that an event is about, or 0."""
    name = _WORK_FIELD_BY_TYPE[type(event)]
    return int(getattr(event, name)) if name else 0


def visible_event(view: TenantView, event: Event, sees_id: Callable[[int], bool]) -> Event | None:
    """Return the event as the caller may see it, or None.

    `sees_id` decides for work that an earlier event created. `Refused` names no tenant, so the
    caller of this function must check its command and then use `redact_rejection_event`.
    """
    if subject_id := work_id(event):
        owner = event_owner(event)
        is_visible = sees_id(subject_id) if owner is None else view.sees_owner(owner)
        return _redact_work_event(view, event) if is_visible else None
    match event:
        case events.QuotaSet() if event.name not in view.scope.quotas:
            is_visible = view.sees_quota(event.name) and view.sees_quota(event.parent)
        case events.QuotaSet() | events.QuotaDeleted():
            is_visible = view.sees_quota(event.name)
        case throttle_events.RateLimitSet() | throttle_events.RateLimitDeleted():
            is_visible = view.sees_limit(event.scope)
        case _ if isinstance(event, throttle_events.CircuitEvent):
            return _visible_circuit_event(view, event)
        case throttle_events.RateAdapted():
            is_visible = view.sees_circuit(throttle_events.circuit_of(event))
            event = replace(event, suspect=())
        case throttle_events.CallThrottled() | CallsBilled():
            is_visible = view.sees_quota(event.agent_type)
        case pools.PoolSet() | pools.PoolDeleted():
            is_visible = event.name in view.scope.pools
        case pools.PoolNodeChanged():
            is_visible = event.pool in view.scope.pools
        case _ if isinstance(event, _QUOTA_EVENTS):
            is_visible = view.sees_quota(event.quota)
        case events.NodeRegistered() if not view.sees_pool(
            dict(event.attributes).get(POOL_ATTRIBUTE, "")
        ):
            is_visible = False
        case _ if isinstance(event, _NODE_EVENTS):
            is_visible = view.sees_node(event.node_id)
        case _:
            is_visible = isinstance(event, _SHARED)
    return event if is_visible else None


def redact_rejection_event(event: events.Refused) -> events.Refused:
    """Drop the request that capacity was held for, and the name of another tenant's pool."""
    return replace(
        event,
        subject="" if event.code == rejections.POOL_DEDICATED else event.subject,
        numbers=tuple(pair for pair in event.numbers if pair[0] != "request"),
        blocker=hide_foreign_pool(event.blocker),
    )


def _redact_work_event(view: TenantView, event: Event) -> Event:
    match event:
        case events.Preempting():
            preemptor = event.preemptor if view.sees_id(event.preemptor) else 0
            quota = event.quota if view.knows_quota(event.quota) else ""
            return replace(event, preemptor=preemptor, quota=quota)
        case events.Granted() if event.wish.process:
            return replace(event, wish=replace(event.wish, process=""))
        case events.Queued():
            return replace(event, behind=0, blocker=hide_foreign_pool(event.blocker))
        case events.ReservationMade() | events.ReservationDefined() if event.shared_with:
            return replace(event, shared_with=tuple(filter(view.knows_quota, event.shared_with)))
        case _:
            return event


def _visible_circuit_event(view: TenantView, event: throttle_events.CircuitEvent) -> Event | None:
    if isinstance(event, throttle_events.CallsReported) or not view.sees_circuit(
        throttle_events.circuit_of(event)
    ):
        return None
    if isinstance(event, throttle_events.ProviderResumed):
        return event
    if isinstance(event, throttle_events.BreakerChanged):
        return replace(event, suspect=())
    return event if event.principal == view.principal else replace(event, principal="", suspect=())
