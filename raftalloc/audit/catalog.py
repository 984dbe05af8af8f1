"""The place of each event type in the audit trail.

Every event becomes a record. A type that is missing here has the kind `other`, so that it is still
shown, and tests/audit/test_catalog.py fails until it is listed.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, get_args

from raftalloc.core.encoding.results import count_types, filter_by_field
from raftalloc.core.model.cluster.audit import CLUSTER, DENIAL, DISCLOSURE
from raftalloc.core.model.events import Event, Refused
from raftalloc.core.model.rejections import WRONG_OWNER

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.core.model.events import EventRecord

ALLOCATION: Final = "allocation"
REJECTION: Final = "rejection"
ROUTINE: Final = "routine"
OTHER: Final = "other"
ALL: Final = "all"
"""Selects every kind in a filter."""
FREQUENT_KINDS: Final = frozenset((ALLOCATION, REJECTION, ROUTINE))
"""Kinds that most blocks contain. Blocks with any other kind are indexed under `INDEX_KEY`."""
INDEX_KEY: Final = "audit"

CREATES: Final = "creates"
"""The object did not exist before."""
REPLACES: Final = "replaces"
"""The block holds the previous value: see `core.query.previous`."""
DELETES: Final = "deletes"
"""As `REPLACES`, and the object no longer exists."""
IMPLIES: Final = "implies"
"""The previous value follows from the event: see `values.IMPLIED_CHANGES`."""
NOTES: Final = "notes"
"""The event replaces no value."""


@dataclass(frozen=True, slots=True)
class Treatment:
    """The kind of an event's object, the fields that name it, and the event's effect on it.

    `other_kinds` are those that some events of the type have instead of `kind`.
    """

    kind: str
    name_fields: tuple[str, ...] = ()
    effect: str = NOTES
    other_kinds: tuple[str, ...] = ()


def _group(kind: str, name_fields: str, **types: str) -> dict[str, Treatment]:
    """Build the rows of one kind from space-separated type names by effect."""
    return {
        name: Treatment(kind, tuple(name_fields.split()), effect)
        for effect, names in types.items()
        for name in names.split()
    }


CATALOG: Final[dict[str, Treatment]] = {
    **_group("access", "principal", replaces="RoleBound PrincipalLimitsSet", deletes="RoleUnbound"),
    **_group("access", "name", replaces="RoleDefined", deletes="RoleDeleted"),
    **_group("access", "token_id", creates="TokenIssued", deletes="TokenRevoked"),
    **_group("access", "node_id", notes="NodeClaimed"),
    **_group("access", "serial", creates="CertificateRevoked"),
    **_group("access", "", replaces="DefaultRoleSet"),
    **_group("quota", "name", replaces="QuotaSet", deletes="QuotaDeleted"),
    **_group("quota", "quota", implies="QuotaAdjusted AdjustmentEnded"),
    **_group("budget", "quota", notes="BudgetReached"),
    # It is routine if it only says that a new budget had no earlier spending.
    "SpendingAdjusted": Treatment("budget", ("quota",), NOTES, (ROUTINE,)),
    **_group("budget", "delegation_id", creates="BudgetDelegated", implies="DelegationEnded"),
    **_group("queue", "", replaces="QueueSet", notes="PastReset"),
    **_group("price", "", replaces="PricesSet"),
    **_group(
        "node",
        "node_id",
        replaces="NodeRegistered NodeStateChanged",
        deletes="NodeRemoved",
        implies="NodeMoved NodeContactChanged",
        notes="NodeThrottled NodeUnthrottled CardCordoned CardUncordoned",
    ),
    **_group("pool", "name", replaces="PoolSet", deletes="PoolDeleted"),
    **_group("pool", "node_id", replaces="PoolNodeChanged"),
    **_group("rate_limit", "name scope", replaces="RateLimitSet", deletes="RateLimitDeleted"),
    **_group(
        "rate_limit",
        "name",
        replaces="BreakerChanged RateAdapted ProviderResumed",
        notes="ProviderPaused ProviderBlocked",
    ),
    **_group(
        "reservation",
        "reservation_id",
        creates="ReservationMade ReservationDefined",
        replaces="ReservationMoved ReservationChanged ReservationEnded",
        notes="ReservationOpened ReservationAtRisk ReservationTriggered ReservationNotBooked",
    ),
    **_group(
        ALLOCATION, "request_id", creates="Queued", replaces="Prioritized", implies="Withdrawn"
    ),
    **_group(
        ALLOCATION,
        "allocation_id",
        creates="Granted",
        replaces="Resized",
        implies="Ended",
        notes="Preempting Spared Migrating Stayed Detached Terminated QuotaPassed",
    ),
    # A renewal is routine unless it moves the end time.
    "Renewed": Treatment(ROUTINE, ("allocation_id",), REPLACES, (ALLOCATION,)),
    "Refused": Treatment(REJECTION, other_kinds=(DENIAL,)),
    "CallRecorded": Treatment(DENIAL, ("target",), IMPLIES, (CLUSTER, DISCLOSURE)),
    **_group(
        CLUSTER,
        "",
        implies="RulesSwitched",
        notes="EntrySkipped SchedulingPaused SchedulingResumed",
    ),
    **_group(CLUSTER, "", notes="RetentionSuspended TimeConfirmed BackupRecorded"),
    **_group(CLUSTER, "replica_id", notes="LeaderTook"),
    **_group(
        ROUTINE, "request_id", notes="Aged Promised PromiseDropped Unpromised Sought WaitRenewed"
    ),
    **_group(ROUTINE, "allocation_id", notes="UseReported"),
    **_group(ROUTINE, "reservation_id", notes="ReservationChecked SeriesExtended"),
    **_group(ROUTINE, "owner_id", notes="CapacityAwaited CapacityWaitEnded"),
    **_group(ROUTINE, "node_id", notes="NodeMeasured CardsWatched DrainTried PoolEviction"),
    **_group(ROUTINE, "name", notes="CallsBilled"),
    **_group(ROUTINE, "", notes="PricesTookEffect CalendarSet"),
    **_group(
        ROUTINE, "quota", notes="BudgetRenewed EarlierSpendingAwaited QuotaOverrun QuotaBurst"
    ),
    **_group(
        ROUTINE,
        "name",
        notes="RateLimitSwept RateDrawn HoldExpired CallsReported CallThrottled "
        "ClaimDropped CircuitRemoved LevelsLowered",
    ),
    **_group(
        ROUTINE,
        "",
        notes="KindDefined WeightsSet WorkloadSet SessionOpened SessionClosed SessionsExpired Answered",
    ),
}
"""Treatments by the name of the event type."""

TREATMENTS: Final = {
    event_type: CATALOG.get(event_type.__name__, Treatment(OTHER)) for event_type in get_args(Event)
}
KINDS: Final = tuple(
    sorted({kind for each in TREATMENTS.values() for kind in (each.kind, *each.other_kinds)})
)
DEFAULT_KINDS: Final = frozenset(KINDS) - {ROUTINE}
DENIAL_CODES: Final = (WRONG_OWNER,)
"""Rejection codes that mean that the caller may not touch the object."""


def event_types(kinds: Iterable[str]) -> list[type[Event]]:
    """Return the event types that can yield a record of one of these kinds."""
    wanted = set(kinds)
    return [
        event_type
        for event_type, each in TREATMENTS.items()
        if wanted.intersection((each.kind, *each.other_kinds))
    ]


_INDEXED_TYPES: Final = frozenset(event_types(set(KINDS) - FREQUENT_KINDS)) - {Refused}


def needs_index(events: Sequence[EventRecord]) -> bool:
    """Return whether a block yields a record whose kind is not in `FREQUENT_KINDS`."""
    types = count_types(events)
    return not _INDEXED_TYPES.isdisjoint(types) or (
        Refused in types and bool(filter_by_field(events, Refused, "code", DENIAL_CODES))
    )
