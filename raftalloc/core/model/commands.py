"""State machine commands, and the log entry that carries a batch of them.

Commands are stored in the Raft log, and their class and field names are hashed into idempotency
fingerprints. Append fields with defaults; never rename, reorder or reuse them.

Commands use names and IDs rather than row or column numbers, so their meaning does not depend on
the state. Field types are limited to those that `encoding.fields` supports: int, bool, str,
`Vector`, tuples of strings, string pairs or constraints, and nested records.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftalloc.base.frozen import fast_init
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.cluster import access, operations, recovery
from raftalloc.core.model.cluster.audit import RecordCall
from raftalloc.core.model.fleet import node_assignments, pools
from raftalloc.core.model.fleet.cards import ReportCards
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.billing_calendar import SetCalendar
from raftalloc.core.model.quotas.quota_spec import EarlierSpending, QuotaNode
from raftalloc.core.model.scheduling import reservation_templates
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC, PlacementSpec
from raftalloc.core.model.scheduling.placement_spec import Constraint as Constraint
from raftalloc.core.model.throttling import throttle

LOW: Final = 1
MEDIUM: Final = 2
HIGH: Final = 3
CRITICAL: Final = 4
PRIORITIES: Final = (LOW, MEDIUM, HIGH, CRITICAL)
PRIORITY_NAMES: Final = {LOW: "LOW", MEDIUM: "MEDIUM", HIGH: "HIGH", CRITICAL: "CRITICAL"}

BEST_FIT: Final = 1
FIRST_FIT: Final = 2
WORST_FIT: Final = 3
BALANCED: Final = 4
FGD: Final = 5
SPREAD: Final = 6
LEAST_WASTE: Final = 7
POLICY_NAMES: Final = {
    BEST_FIT: "best_fit",
    FIRST_FIT: "first_fit",
    WORST_FIT: "worst_fit",
    BALANCED: "balanced",
    FGD: "fgd",
    SPREAD: "spread",
    LEAST_WASTE: "least_waste",
}
POLICIES: Final = tuple(POLICY_NAMES)
POLICY_NUMBERS: Final = {name: number for number, name in POLICY_NAMES.items()}

FIFO: Final = 1
PRIORITY: Final = 2
FAIR_SHARE: Final = 3
PRIORITY_WITH_FAIRSHARE: Final = 4
FAIR_TREE: Final = 5
PRIORITY_WITH_FAIR_TREE: Final = 6
ORDERS: Final = (
    FIFO,
    PRIORITY,
    FAIR_SHARE,
    PRIORITY_WITH_FAIRSHARE,
    FAIR_TREE,
    PRIORITY_WITH_FAIR_TREE,
)
ORDER_NAMES: Final = {
    FIFO: "fifo",
    PRIORITY: "priority",
    FAIR_SHARE: "fair_share",
    PRIORITY_WITH_FAIRSHARE: "priority_with_fairshare",
    FAIR_TREE: "fair_tree",
    PRIORITY_WITH_FAIR_TREE: "priority_with_fair_tree",
}
GREEDY: Final = 1
EASY: Final = 2
CONSERVATIVE: Final = 3
NO_BACKFILL: Final = 4
BACKFILLS: Final = (GREEDY, EASY, CONSERVATIVE)
BACKFILL_NAMES: Final = {
    GREEDY: "greedy",
    EASY: "easy",
    CONSERVATIVE: "conservative",
    NO_BACKFILL: "none",
}
NO_PREEMPTION: Final = 1
LOWER_PRIORITY: Final = 2
PREEMPTIONS: Final = (NO_PREEMPTION, LOWER_PRIORITY)
PREEMPTION_NAMES: Final = {NO_PREEMPTION: "none", LOWER_PRIORITY: "lower_priority"}
NO_RECLAIM: Final = 1
RECLAIM_NOMINAL: Final = 2
RECLAIM_FAIR: Final = 3
RECLAIMS: Final = (NO_RECLAIM, RECLAIM_NOMINAL, RECLAIM_FAIR)
RECLAIM_NAMES: Final = {NO_RECLAIM: "none", RECLAIM_NOMINAL: "own", RECLAIM_FAIR: "fair"}
UNCHANGED: Final = -1
"""Leaves a `SetQueue` setting unchanged."""
WEIGHT_ONE: Final = 1000
"""The default quota weight, in thousandths."""
WEIGHT_MAX: Final = 1_000_000_000

IN: Final = 1
NOT_IN: Final = 2
EXISTS: Final = 3
GT: Final = 4
LT: Final = 5
GE: Final = 6
LE: Final = 7
NOT_EXISTS: Final = 8
OPERATOR_NAMES: Final = {
    IN: "In",
    NOT_IN: "NotIn",
    EXISTS: "Exists",
    GT: "Gt",
    LT: "Lt",
    GE: "Ge",
    LE: "Le",
    NOT_EXISTS: "NotExists",
}

COUNT_MAX: Final = 10_000
"""Maximum members in one job array."""
ALL_NODES: Final = -1
"""Reserves every matching node."""


@fast_init
@dataclass(frozen=True, slots=True)
class Origin:
    """The caller's identity and idempotency information.

    Retries are recognized by (`session`, `sequence`) or by `key`, the hash of an idempotency key.
    Both are optional. The caller will not retry the session's sequence numbers up to `acknowledged`.
    """

    principal: str = "local"
    session: int = 0
    sequence: int = 0
    key: str = ""
    acknowledged: int = 0


@fast_init
@dataclass(frozen=True, slots=True)
class Allocate:
    """Request resources for `count` identical members.

    Attributes:
        wait_ms: Maximum time in the queue; 0 grants or rejects immediately.
        protected: Exempt the allocations from preemption.
        requeue: Queue a member again if it is preempted.
        reservation: The name of a reservation to draw from, instead of its ID.
        renews_wait: Apply the lease in the queue too, where `RenewWait` renews it.
        lost_grants: Grants that the requesting process has lost, and whose withheld GPUs it may have.
        same_process: Whether the process of a requeued victim takes the new grant too.
    """

    agent_id: str
    agent_type: str
    workflow_id: str
    priority: int
    demand: Vector
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    count: int = 1
    gang: bool = False
    duration_ms: int = 0
    lease_ttl_ms: int = 0
    wait_ms: int = 0
    policy: int = BEST_FIT
    reservation_id: int = 0
    protected: bool = False
    terms: PlacementSpec = NO_PLACEMENT_SPEC
    requeue: bool = False
    renews_wait: bool = False
    reservation: str = ""
    lost_grants: tuple[NamedGrant, ...] = ()
    same_process: bool = False


@fast_init
@dataclass(frozen=True, slots=True)
class Renew:
    """Renew a lease, and lengthen the allocation's duration by `extension_ms`."""

    allocation_id: int
    token: int
    agent_id: str
    extension_ms: int = 0


@fast_init
@dataclass(frozen=True, slots=True)
class RenewWait:
    """Renew the lease of a pending request."""

    request_id: int
    agent_id: str


@fast_init
@dataclass(frozen=True, slots=True)
class Release:
    """End an allocation and free its resources."""

    allocation_id: int
    token: int
    agent_id: str


@dataclass(frozen=True, slots=True)
class Cancel:
    """Cancel the members of a request that are still pending."""

    request_id: int
    agent_id: str


@dataclass(frozen=True, slots=True)
class Reserve:
    """Reserve capacity for the window [start_ms, start_ms + duration_ms).

    With `cron` or `trigger`, this defines a template that books windows later.
    `events.ReservationDefined` documents the fields that are not listed here.

    Attributes:
        start_ms: 0 means now.
        earliest: Book the first window that fits, from `start_ms` on.
        wait_ms: Time after which a conditional reservation expires.
        overrides_owner: The caller may change a reservation that another principal made.
        owner: The owner of a new named reservation, if that is not the caller.
        changed_id: The reservation to change, or 0 for a new one or the one called `name`.
    """

    agent_id: str
    agent_type: str
    workflow_id: str
    priority: int
    demand: Vector
    start_ms: int
    duration_ms: int
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    pool: str = ""
    nodes: int = 1
    earliest: bool = False
    shared_with: tuple[str, ...] = ()
    idle_ms: int = 0
    cron: str = ""
    timezone: str = ""
    trigger: str = ""
    trigger_on: int = reservation_templates.ON_NAME
    wait_ms: int = 0
    name: str = ""
    overrides_owner: bool = False
    tentative: bool = False
    limited_protection: bool = False
    owner: str = ""
    changed_id: int = 0


@dataclass(frozen=True, slots=True)
class CancelReservation:
    """End a reservation and all allocations made from it."""

    reservation_id: int


@dataclass(frozen=True, slots=True)
class RegisterNode:
    """Add or update a node or provider.

    Attributes:
        devices: One model name per GPU.
        taints: (key, value) pairs that exclude requests without a matching toleration.
        soft_taints: Taints that make the node a last resort instead of excluding it.
    """

    node_id: str
    provider: bool
    capacity: Vector
    devices: tuple[str, ...] = ()
    attributes: tuple[tuple[str, str], ...] = ()
    static: bool = False
    taints: tuple[tuple[str, str], ...] = ()
    soft_taints: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class MergeNode:
    """Add or update a node or provider, keeping the values of other sources. See `node_layers`.

    Attributes:
        source: The operator, or a source of discovery.
        values: The operator's settings, or the options that were passed to discovery.
        discovered: The discovery report.
        previous: The same sender's previous report, if any.
        replaced: The groups, such as `taints`, whose earlier settings to drop.
        unset: The keys to return to their discovered values.
    """

    node_id: str
    provider: bool
    source: str
    values: tuple[tuple[str, str], ...] = ()
    discovered: tuple[tuple[str, str], ...] = ()
    previous: tuple[tuple[str, str], ...] = ()
    replaced: tuple[str, ...] = ()
    unset: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Cordon:
    """Stop placing new allocations on a node, or on the GPU whose number in nvidia-smi is `card`."""

    node_id: str
    card: str = ""


@dataclass(frozen=True, slots=True)
class Uncordon:
    """Make a node schedulable again, cancelling any drain. With `card`, return only that GPU."""

    node_id: str
    card: str = ""


@dataclass(frozen=True, slots=True)
class Drain:
    """Cordon a node and end its remaining allocations at `deadline_ms` (0 means never).

    If `moves` is set, allocations that fit elsewhere start migrating immediately.

    With `duration_ms`, it books a maintenance window from `start_ms` (0 means now) instead.
    """

    node_id: str
    deadline_ms: int = 0
    moves: bool = False
    start_ms: int = 0
    duration_ms: int = 0


@dataclass(frozen=True, slots=True)
class RemoveNode:
    """Remove a node. With `force`, end its allocations first."""

    node_id: str
    force: bool = False


@dataclass(frozen=True, slots=True)
class MarkLost:
    """Mark a node as lost after its heartbeats time out."""

    node_id: str


@dataclass(frozen=True, slots=True)
class MarkReturned:
    """Record that a lost node has resumed its heartbeats."""

    node_id: str


@dataclass(frozen=True, slots=True)
class SetQuota:
    """Replace a quota's limits. Omitted kinds are unlimited.

    An empty `parent` means the root. `weight` is the fair-share weight in thousandths; 0 leaves it
    unchanged.
    """

    name: str
    parent: str
    limits: Vector
    weight: int = 0
    within: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DeleteQuota:
    """Delete an unused quota."""

    name: str
    within: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class OpenSession:
    """Open an idempotency session for the caller."""


@dataclass(frozen=True, slots=True)
class CloseSession:
    """Close one of the caller's idempotency sessions, and drop its outcomes."""

    session: int


@dataclass(frozen=True, slots=True)
class SwitchRules:
    """Switch to another version of the decision rules, starting with this entry."""

    version: int


@dataclass(frozen=True, slots=True)
class TakeLead:
    """Extend leases by `gap_ms`, the time without a leader. A new leader proposes this first.

    With `step`, a running leader has moved cluster time forward by `gap_ms`. With `restart`, an
    embedded replica has started: the holders stopped with it, so their leases are not extended.
    """

    replica_id: str
    gap_ms: int
    step: bool = False
    restart: bool = False


@dataclass(frozen=True, slots=True)
class Tick:
    """Advance the cluster clock so that due timers fire."""


@dataclass(frozen=True, slots=True)
class SetQueue:
    """Update the scheduler settings. Fields set to `UNCHANGED` keep their values.

    With `initial`, the command applies only if the settings have never been set. `events.QueueSet`
    documents the other fields. Setting either `half_life_ms` or `reset` disables the other.
    """

    initial: bool = False
    order: int = UNCHANGED
    ageing_ms: int = UNCHANGED
    backfill: int = UNCHANGED
    depth: int = UNCHANGED
    preemption: int = UNCHANGED
    grace_ms: int = UNCHANGED
    min_run_ms: int = UNCHANGED
    per_hour: int = UNCHANGED
    half_life_ms: int = UNCHANGED
    reset: int = UNCHANGED
    past_weight: int = UNCHANGED
    reclaim: int = UNCHANGED
    cpu_threshold: int = UNCHANGED
    memory_threshold: int = UNCHANGED
    lost_timeout_ms: int = UNCHANGED


@dataclass(frozen=True, slots=True)
class Resize:
    """Atomically change an active allocation's demand without moving it."""

    allocation_id: int
    token: int
    agent_id: str
    demand: Vector


@dataclass(frozen=True, slots=True)
class Migrate:
    """Grant a replacement allocation on another node, then end the original.

    Attributes:
        to: Target node; empty lets the placement policy choose.
        grace_ms: Delay before the original ends; 0 keeps it until it is released.
    """

    allocation_id: int
    to: str = ""
    grace_ms: int = 0


@dataclass(frozen=True, slots=True)
class ApplyQuotas:
    """Create, update and delete several quotas atomically.

    Attributes:
        deleted: (name, expected version) pairs.
        initial: Apply only if no quota has been configured before.
        within: The subtrees of a scoped caller; see `access.quota_changes`. Empty if it is unscoped.
        earlier_spending: Under rules 12, the starting balances of the budgets that the command adds.
    """

    nodes: tuple[QuotaNode, ...] = ()
    deleted: tuple[tuple[str, int], ...] = ()
    initial: bool = False
    within: tuple[str, ...] = ()
    earlier_spending: tuple[EarlierSpending, ...] = ()


@dataclass(frozen=True, slots=True)
class MeasureNode:
    """Report a node's measured load, valid for `valid_ms`.

    `shares` is the utilization of each kind in thousandths. An empty vector clears the report.
    `busy_devices` has one bit for each GPU that some process is using, as `pack_devices` sets them.
    """

    node_id: str
    shares: Vector
    valid_ms: int
    busy_devices: int = 0


@dataclass(frozen=True, slots=True)
class DelegateBudget:
    """Delegate part of a budget to the bearer of a token.

    Attributes:
        token: Digest of the new token.
        parent: Token digest of the delegation to subdivide, or empty.
        quota: Source quota if there is no parent: the agent type's quota or an ancestor. Empty
            selects the nearest one with a budget.
    """

    token: str
    agent_id: str
    agent_type: str
    amounts: Vector
    ttl_ms: int
    parent: str = ""
    quota: str = ""


@dataclass(frozen=True, slots=True)
class AdjustSpending:
    """Add unit-seconds to a quota's or a workflow's spending, or take them off if negative."""

    quota: str
    kind: str
    amount: int
    reason: str
    workflow: str = ""


@dataclass(frozen=True, slots=True)
class CountEarlierSpending:
    """Complete the balances of new budgets. The leader proposes it, once it has read the rollups.

    Each budget needs one item at least, whose `read_ms` is the time at which the budget was set.
    """

    spending: tuple[EarlierSpending, ...]


@dataclass(frozen=True, slots=True)
class ReturnBudget:
    """End a delegation and all of its descendants."""

    delegation_id: int


@dataclass(frozen=True, slots=True)
class Terminate:
    """End an allocation, pending request or reservation regardless of its owner.

    Attributes:
        grace_ms: If not 0, an allocation gets a preemption notice, and this much time.
        is_idle: The leader has found its GPUs idle. It gets a notice with the usual grace period.
    """

    allocation_id: int
    reason: str
    pending_only: bool = False
    grace_ms: int = 0
    is_idle: bool = False


@dataclass(frozen=True, slots=True)
class Prioritize:
    """Change the priority of a pending request."""

    request_id: int
    priority: int


Command = (
    Allocate
    | Renew
    | Release
    | Cancel
    | Reserve
    | CancelReservation
    | RegisterNode
    | Cordon
    | Uncordon
    | Drain
    | RemoveNode
    | MarkLost
    | MarkReturned
    | SetQuota
    | DeleteQuota
    | OpenSession
    | SwitchRules
    | TakeLead
    | Tick
    | SetQueue
    | Resize
    | Migrate
    | ApplyQuotas
    | MeasureNode
    | DelegateBudget
    | ReturnBudget
    | throttle.SetRateLimit
    | throttle.DeleteRateLimit
    | throttle.ResumeProvider
    | throttle.DrawRate
    | throttle.AcquirePermit
    | throttle.SettlePermit
    | Terminate
    | pools.SetPool
    | pools.DeletePool
    | pools.MoveNodes
    | pools.ScalePool
    | pools.AbandonOrder
    | pools.ConfirmRemoval
    | reservation_templates.ExtendSeries
    | reservation_templates.FireTrigger
    | costs.SetPrices
    | costs.ReportUse
    | access.Bind
    | access.Unbind
    | access.SetRole
    | access.DeleteRole
    | access.SetDefaultRole
    | access.IssueToken
    | access.RevokeToken
    | access.RevokeCertificate
    | access.SetPrincipalLimits
    | RecordCall
    | recovery.PauseScheduling
    | recovery.ResumeScheduling
    | MergeNode
    | RenewWait
    | operations.ConfirmTime
    | operations.RecordBackup
    | access.ClaimNodes
    | throttle.DropClaims
    | node_assignments.Rebind
    | node_assignments.ReplaceVictims
    | CloseSession
    | AdjustSpending
    | Prioritize
    | CountEarlierSpending
    | SetCalendar
    | ReportCards
)


@fast_init
@dataclass(frozen=True, slots=True)
class CommandEnvelope:
    """A command together with its origin."""

    command: Command
    origin: Origin = Origin()


@fast_init
@dataclass(frozen=True, slots=True)
class Entry:
    """A Raft log entry: a batch of commands, timestamped by the proposing leader."""

    at_ms: int
    proposer: str
    envelopes: Sequence[CommandEnvelope]
