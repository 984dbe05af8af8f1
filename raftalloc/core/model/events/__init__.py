"""Events: the records that `evolve` applies to change the state.

Each event is self-contained, so history queries and replay can decode it without other entries.
Timestamps are epoch milliseconds on the cluster clock. Amounts are in canonical units (see
`quantities`) unless stated otherwise. Field types are restricted as for commands.

Storage format: append fields with defaults; never rename, reorder or reuse them. The order of the
`Event` union is also stored. The event reference is generated from the class docstrings.
"""

from dataclasses import dataclass, field

from raftalloc.base.frozen import fast_init
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.cluster import access, operations, recovery
from raftalloc.core.model.cluster.audit import CallRecorded
from raftalloc.core.model.events.allocations import (
    Detached,
    Ended,
    Granted,
    Migrating,
    Renewed,
    Resized,
    Stayed,
    Terminated,
)
from raftalloc.core.model.events.cluster import (
    Answered,
    EntrySkipped,
    LeaderTook,
    RulesSwitched,
    SessionClosed,
    SessionOpened,
    SessionsExpired,
)
from raftalloc.core.model.events.codes import (
    AWAITING_CAPACITY,
    AWAITING_NODE,
    AWAITING_QUOTA,
    BROKEN,
    CANCELLED,
    COMPLETED,
    CORDONED,
    DEADLINE,
    DRAINED,
    DRAINING,
    DURATION_ENDED,
    END_REASONS,
    EXPIRED,
    GANG_REDUCED,
    HOUR_MS,
    LEASE_EXPIRED,
    LOST,
    MAINTENANCE,
    MIGRATED,
    MIGRATION_UNDONE,
    NODE_CHANGED,
    NODE_LOST,
    NODE_REMOVED,
    NODE_STATE_NAMES,
    OVERBOOKED,
    PREEMPTED,
    READY,
    RELEASED,
    REPLACED,
    RESERVATION_ENDED,
    TERMINATED,
    UNUSED,
)
from raftalloc.core.model.events.fleet import (
    KindDefined,
    NodeContactChanged,
    NodeMeasured,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    NodeThrottled,
    NodeUnthrottled,
    WeightsSet,
    WorkloadSet,
)
from raftalloc.core.model.events.preemption import Preempting, Sought, Spared
from raftalloc.core.model.events.queue import (
    Aged,
    PastReset,
    Prioritized,
    Promised,
    PromiseDropped,
    Queued,
    QueueSet,
    Refused,
    Unpromised,
    WaitRenewed,
    Withdrawn,
)
from raftalloc.core.model.events.quotas import (
    BudgetDelegated,
    BudgetReached,
    BudgetRenewed,
    DelegationEnded,
    EarlierSpendingAwaited,
    QuotaDeleted,
    QuotaSet,
    SpendingAdjusted,
)
from raftalloc.core.model.events.reservations import (
    ReservationAtRisk,
    ReservationChanged,
    ReservationChecked,
    ReservationDefined,
    ReservationEnded,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.quotas.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.core.model.quotas.billing_calendar import CalendarSet
from raftalloc.core.model.quotas.quota_spec import (
    QuotaBurst,
    QuotaOverrun,
    QuotaPassed,
)
from raftalloc.core.model.scheduling import reservation_templates
from raftalloc.core.model.scheduling.waits import CapacityAwaited, CapacityWaitEnded
from raftalloc.core.model.throttling import throttle_events

__all__ = [
    "AWAITING_CAPACITY",
    "AWAITING_NODE",
    "AWAITING_QUOTA",
    "BROKEN",
    "CANCELLED",
    "COMPLETED",
    "CORDONED",
    "DEADLINE",
    "DRAINED",
    "DRAINING",
    "DURATION_ENDED",
    "END_REASONS",
    "EXPIRED",
    "GANG_REDUCED",
    "HOUR_MS",
    "LEASE_EXPIRED",
    "LOST",
    "MAINTENANCE",
    "MIGRATED",
    "MIGRATION_UNDONE",
    "NODE_CHANGED",
    "NODE_LOST",
    "NODE_REMOVED",
    "NODE_STATE_NAMES",
    "OVERBOOKED",
    "PREEMPTED",
    "READY",
    "RELEASED",
    "REPLACED",
    "RESERVATION_ENDED",
    "TERMINATED",
    "UNUSED",
    "Aged",
    "Answered",
    "BudgetDelegated",
    "BudgetReached",
    "BudgetRenewed",
    "DelegationEnded",
    "Detached",
    "EarlierSpendingAwaited",
    "Ended",
    "EntrySkipped",
    "Event",
    "EventRecord",
    "Granted",
    "KindDefined",
    "LeaderTook",
    "Migrating",
    "NodeContactChanged",
    "NodeMeasured",
    "NodeRegistered",
    "NodeRemoved",
    "NodeStateChanged",
    "NodeThrottled",
    "NodeUnthrottled",
    "PastReset",
    "Preempting",
    "Prioritized",
    "PromiseDropped",
    "Promised",
    "QueueSet",
    "Queued",
    "QuotaDeleted",
    "QuotaSet",
    "Refused",
    "Renewed",
    "ReservationAtRisk",
    "ReservationChanged",
    "ReservationChecked",
    "ReservationDefined",
    "ReservationEnded",
    "ReservationMade",
    "ReservationMoved",
    "ReservationOpened",
    "Resized",
    "RulesSwitched",
    "SessionClosed",
    "SessionOpened",
    "SessionsExpired",
    "Sought",
    "Spared",
    "SpendingAdjusted",
    "Stayed",
    "Terminated",
    "Unpromised",
    "WaitRenewed",
    "WeightsSet",
    "Withdrawn",
    "WorkloadSet",
]  # fmt: skip


Event = (
    KindDefined
    | WeightsSet
    | NodeRegistered
    | NodeStateChanged
    | NodeRemoved
    | QuotaSet
    | QuotaDeleted
    | Queued
    | Granted
    | Renewed
    | Ended
    | Withdrawn
    | Refused
    | ReservationMade
    | ReservationMoved
    | ReservationOpened
    | ReservationEnded
    | LeaderTook
    | RulesSwitched
    | SessionOpened
    | SessionsExpired
    | Answered
    | QueueSet
    | Aged
    | EntrySkipped
    | Promised
    | PromiseDropped
    | Sought
    | Preempting
    | Spared
    | WorkloadSet
    | Resized
    | Migrating
    | Stayed
    | QuotaPassed
    | NodeMeasured
    | DrainTried
    | Unpromised
    | PastReset
    | BudgetReached
    | BudgetRenewed
    | BudgetDelegated
    | DelegationEnded
    | QuotaOverrun
    | QuotaBurst
    | QuotaAdjusted
    | AdjustmentEnded
    | NodeThrottled
    | NodeUnthrottled
    | throttle_events.RateLimitSet
    | throttle_events.RateLimitDeleted
    | throttle_events.RateLimitSwept
    | throttle_events.RateDrawn
    | throttle_events.HoldExpired
    | throttle_events.CallsReported
    | throttle_events.BreakerChanged
    | throttle_events.RateAdapted
    | throttle_events.ProviderPaused
    | throttle_events.ProviderBlocked
    | throttle_events.ProviderResumed
    | ReservationAtRisk
    | ReservationChecked
    | NodeContactChanged
    | Terminated
    | pools.PoolSet
    | pools.PoolDeleted
    | pools.NodeMoved
    | pools.PoolEviction
    | pools.PoolNodeChanged
    | ReservationDefined
    | reservation_templates.SeriesExtended
    | reservation_templates.ReservationTriggered
    | reservation_templates.ReservationNotBooked
    | throttle_events.CallThrottled
    | costs.PricesSet
    | costs.UseReported
    | access.RoleBound
    | access.RoleUnbound
    | access.RoleDefined
    | access.RoleDeleted
    | access.DefaultRoleSet
    | access.TokenIssued
    | access.TokenRevoked
    | access.CertificateRevoked
    | access.PrincipalLimitsSet
    | CallRecorded
    | recovery.SchedulingPaused
    | recovery.SchedulingResumed
    | WaitRenewed
    | costs.PricesTookEffect
    | CallsBilled
    | operations.RetentionSuspended
    | operations.TimeConfirmed
    | operations.BackupRecorded
    | access.NodeClaimed
    | throttle_events.ClaimDropped
    | throttle_events.CircuitRemoved
    | throttle_events.LevelsLowered
    | CapacityAwaited
    | CapacityWaitEnded
    | SessionClosed
    | SpendingAdjusted
    | Prioritized
    | Detached
    | ReservationChanged
    | EarlierSpendingAwaited
    | CalendarSet
    | CardsWatched
    | CardCordoned
    | CardUncordoned
)


@fast_init
@dataclass(frozen=True, slots=True)
class EventRecord:
    """An event and its cause: the command's position in the entry, or -1 for `settle`.

    `previous` is the value that the event replaced, if one is recorded (see `query.previous`).
    """

    event: Event
    cause: int
    previous: Event | None = field(default=None, compare=False, repr=False)
