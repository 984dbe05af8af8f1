"""Command outcomes and read-only views of the state.

Views are immutable copies built on demand, which the server converts to API messages. Times are
milliseconds on the cluster clock, amounts are canonical units, and 0 means unset.
"""

from dataclasses import dataclass
from typing import Final

from raftalloc.base.frozen import fast_init
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.fleet.cards import WithheldCard
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC, Budget, QuotaSpec
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.rejections.record import AncestorLimit
from raftalloc.core.model.scheduling.placement_spec import Label

GRANTED: Final = 1
QUEUED: Final = 2
REJECTED: Final = 3
DONE: Final = 4


@fast_init
@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a command. Its fields depend on `status`.

    - `GRANTED`: `count` allocations have consecutive IDs from `subject`, and the first has fencing
      token `token`. Any other members are pending.
    - `QUEUED`: request `subject` is pending, `count` is 0, and `rejection` describes the blocker.
    - `REJECTED`: `rejection` gives the reason.
    - `DONE`: `subject` is the ID created or changed (0 for named objects), and `count` is
      command-specific.
    """

    status: int
    subject: int = 0
    count: int = 0
    token: int = 0
    rejection: Rejection | None = None
    index: int = 0
    replayed: bool = False

    def with_index(self, index: int) -> Outcome:
        """Return a copy with the given log index."""
        return Outcome(
            self.status, self.subject, self.count, self.token, self.rejection, index, self.replayed
        )


@fast_init
@dataclass(frozen=True, slots=True)
class Allocation:
    """An active allocation. See `events.Granted` for the shared fields.

    Attributes:
        devices: (device number as a string, canonical units) pairs.
        preempt_ms: Preemption deadline.
        replacement: Allocation that this one is migrating to.
        migrate_ms: Time when the migration ends this allocation.
        replaces: Allocation that is migrating to this one.
    """

    allocation_id: int
    request_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector
    token: int
    granted_ms: int
    expires_ms: int
    ends_ms: int
    lease_ttl_ms: int
    reservation_id: int
    index: int
    protected: bool
    preempt_ms: int
    preemptor: int
    requeue: bool = False
    replacement: int = 0
    migrate_ms: int = 0
    replaces: int = 0
    labels: tuple[Label, ...] = ()
    end_imposed: bool = False


@dataclass(frozen=True, slots=True)
class PendingRequestView:
    """A request with pending members, queued at log `index`. Position 1 is next."""

    request_id: int
    count: int
    started: int
    gang: bool
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    gpu_models: tuple[str, ...]
    constraints: tuple[Constraint, ...]
    duration_ms: int
    lease_ttl_ms: int
    policy: int
    reservation_id: int
    queued_ms: int
    deadline_ms: int
    position: int
    requeue: bool = False
    again_of: int = 0
    index: int = 0
    expires_ms: int = 0
    labels: tuple[Label, ...] = ()


@dataclass(frozen=True, slots=True)
class ResourceShare:
    """The name of a ranking resource, and each (quota, share in millionths) from the top of the tree down."""

    subject: str
    levels: tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class QueueRow:
    """One row of the ordered queue.

    Attributes:
        priority_class: Effective priority, including ageing.
        share_millionths: Weighted share of the request's agent type.
        planned_start_ms: Start time that later requests must not delay.
        claim: Whether victims are being preempted for this request.
        held_until_ms: When its hold expires, or 0. The hold ends earlier if the request starts.
    """

    request: PendingRequestView
    priority_class: int
    share_millionths: int
    planned_start_ms: int
    claim: bool
    held_until_ms: int = 0
    resource_share: ResourceShare | None = None


@dataclass(frozen=True, slots=True)
class EndedRecord:
    """Tombstone of a recently ended allocation or request, with its replacement if it migrated."""

    allocation_id: int
    reason: str
    ended_ms: int
    replacement: int = 0


@dataclass(frozen=True, slots=True)
class Node:
    """A node or provider.

    `devices` has (model, used units) per GPU. `measured` is the reported utilization per kind, in
    thousandths. `throttled` has the exceeded threshold per kind, in percent. `maintenance` has the ID,
    start and end of each window, and whether it is open.
    """

    node_id: str
    provider: bool
    state: int
    capacity: Vector
    used: Vector
    held: Vector
    devices: tuple[tuple[str, int], ...]
    attributes: tuple[tuple[str, str], ...]
    static: bool
    deadline_ms: int
    allocations: int
    measured: Vector = ()
    measured_until_ms: int = 0
    taints: tuple[tuple[str, str], ...] = ()
    soft_taints: tuple[tuple[str, str], ...] = ()
    throttled: Vector = ()
    discovered: tuple[tuple[str, str], ...] = ()
    overrides: tuple[str, ...] = ()
    moved: bool = False
    busy_devices: tuple[int, ...] = ()
    maintenance: tuple[tuple[int, int, int, bool], ...] = ()
    withheld: tuple[WithheldCard, ...] = ()
    cordoned_devices: tuple[int, ...] = ()
    out_of_service: Vector = ()


@dataclass(frozen=True, slots=True)
class BudgetFigures:
    """A budget at one time, in unit-seconds.

    Attributes:
        left: The budget less `spent`. It is negative if the budget is overspent.
        committed: What live allocations will spend, and `for_calls`.
        for_calls: What is held for calls in flight, or committed to background calls.
        delegated: What delegations keep for the holders of their tokens, beyond `committed`.
        available: What new work can use: `left` less `committed` and `delegated`, and at least 0.
        ends_ms: The end of the period, or the next time that a rolling window restores something.
    """

    spent: int
    left: int
    committed: int
    for_calls: int
    delegated: int
    available: int
    ends_ms: int


@dataclass(frozen=True, slots=True)
class BudgetUse(BudgetFigures):
    """A budget and its figures.

    `zero_ms` is the projected exhaustion time. `spared_ids` lists some of the allocations that go on
    because the budget was spent when it was set.
    """

    budget: Budget
    zero_ms: int
    workflow: str = ""
    is_incomplete: bool = False
    spared_ids: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class DelegationUse:
    """A delegation's balance. `kinds` has (kind, delegated, remaining) in unit-seconds."""

    delegation_id: int
    parent: int
    agent_id: str
    kinds: tuple[tuple[str, int, int], ...]
    allocations: int
    expires_ms: int
    ended: bool


@dataclass(frozen=True, slots=True)
class AdjustmentStatus:
    """An adjustment rule's status. `due_ms` is its next firing time if nothing else changes."""

    name: str
    steps: int
    until_ms: int
    fired_ms: int
    due_ms: int


@dataclass(frozen=True, slots=True)
class Quota:
    """A quota's configuration and usage.

    Attributes:
        limits: Configured limits; unlimited kinds are omitted.
        weight: Configured weight, in thousandths.
        share_millionths: Weighted dominant share.
        own: Nominal quota, including the amounts that children make available for lending.
        available: Headroom for each kind bounded by this quota or an ancestor.
        ancestor_limits: The limits above this quota that leave it less room than its own.
        entitlement: Fair share of each kind in demand. Computed only on request.
        past: Average historical usage.
        factor_millionths: Fair-share factor, or -1 if not requested or not applicable.
        effective_limits: Limits after adjustments.
        effective_weight: Weight after adjustments.
    """

    name: str
    parent: str
    implicit: bool
    limits: Vector
    used: Vector
    allocations: int
    weight: int
    share_millionths: int
    spec: QuotaSpec = NO_QUOTA_SPEC
    version: int = 0
    own: Vector = ()
    borrowed: Vector = ()
    lent: Vector = ()
    available: Vector = ()
    ancestor_limits: tuple[AncestorLimit, ...] = ()
    entitlement: Vector = ()
    past: Vector = ()
    factor_millionths: int = -1
    budgets: tuple[BudgetUse, ...] = ()
    workflow_budgets: tuple[BudgetUse, ...] = ()
    workflows: int = 0
    overrun_ms: int = 0
    burst_until_ms: int = 0
    burst_left_ms: int = 0
    delegations: tuple[DelegationUse, ...] = ()
    effective_limits: Vector = ()
    effective_weight: int = 0
    adjusted: tuple[AdjustmentStatus, ...] = ()


@dataclass(frozen=True, slots=True)
class Reservation:
    """An upcoming or open reservation. See `events.ReservationMade` for the shared fields.

    If it has several `nodes`, its amounts are their totals, and it has no suppliers of its own.
    """

    reservation_id: int
    open: bool
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    remaining: Vector
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector
    start_ms: int
    end_ms: int
    index: int
    risk_reason: str = ""
    risk_node_id: str = ""
    pool: str = ""
    shared_with: tuple[str, ...] = ()
    idle_ms: int = 0
    template_id: int = 0
    nodes: tuple[Reservation, ...] = ()
    maintenance: bool = False
    gpu_models: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class KindUse:
    """Fleet totals for one kind.

    `available` counts only ready nodes and providers. What is free on the others is `out_of_service`,
    as are cordoned and withheld GPUs. `measured` and `measured_capacity` are the usage and capacity
    of the nodes that report load for this kind.
    """

    kind: str
    capacity: int
    used: int
    held: int
    available: int
    measured: int = 0
    measured_capacity: int = 0
    out_of_service: int = 0


@dataclass(frozen=True, slots=True)
class Utilization:
    """Fleet-wide usage and object counts."""

    kinds: tuple[KindUse, ...]
    allocations_live: int
    requests_waiting: int
    nodes_ready: int
    nodes_total: int
    providers_total: int


FITS_NOW: Final = 1
MUST_WAIT: Final = 2
NEVER_FITS: Final = 3


@dataclass(frozen=True, slots=True)
class Blocker:
    """One condition that prevents a request from starting.

    Amounts are canonical units of `kind`, unit-seconds for a budget, or counts if `kind` is empty.

    Attributes:
        alternative: Number of the blocked alternative, from 1; 0 for the primary demand.
        rule: The violated quota rule, as named in `quota.checks`, or an unready node's condition.
        message: A description, if the other fields do not suffice for one.
        nodes: The nodes that the request needs, as a phrase of `query.conditions`.
    """

    code: str
    subject: str
    kind: str
    requested: int
    available: int
    alternative: int = 0
    rule: str = ""
    message: str = ""
    nodes: str = ""


@dataclass(frozen=True, slots=True)
class Explanation:
    """The reasons a request fits now, must wait or can never fit.

    Attributes:
        filtered: (filter, nodes eliminated) for the primary demand, in filter order.
        feasible: Number of nodes that fit the primary demand.
        alternative: Number of the alternative that fits now; 0 for the primary demand.
        levels: (quota, share in millionths) from the top of the tree down. Under fair-share
            ordering, these rank the request within its priority class, unless it has a `resource_share`.
        bursts: (quota, latest end time) for each burst that the request would use.
        rules: (quota, rule) for active or scheduled adjustments of the request's quotas.
        never: The reason the request would be rejected even by an idle cluster.
        imposed_end_ms: The end that a reservation would impose on a request without a duration.
        reservation_id: The reservation that the request would draw from.
        members: The size of a new job array, of which `starting` members would start now.
    """

    verdict: int
    blockers: tuple[Blocker, ...]
    nodes: int
    filtered: tuple[tuple[str, int], ...]
    feasible: int
    chosen: str
    position: int
    alternative: int = 0
    levels: tuple[tuple[str, int], ...] = ()
    bursts: tuple[tuple[str, int], ...] = ()
    rules: tuple[tuple[str, AdjustmentStatus], ...] = ()
    never: Rejection | None = None
    imposed_end_ms: int = 0
    reservation_id: int = 0
    resource_share: ResourceShare | None = None
    members: int = 0
    starting: int = 0


RAISE_QUOTA: Final = "RAISE_QUOTA"
RAISE_BUDGET: Final = "RAISE_BUDGET"
FREE: Final = "FREE"
GROW: Final = "GROW"
READY: Final = "READY"
ADD: Final = "ADD"
FEWER: Final = "FEWER"
SHORTER: Final = "SHORTER"
DRAW: Final = "DRAW"
ATTRIBUTE: Final = "ATTRIBUTE"
UNTHROTTLE: Final = "UNTHROTTLE"
AHEAD: Final = "AHEAD"
OVERTAKING: Final = "OVERTAKING"
FLEET_CHANGES: Final = (FREE, GROW, READY, ADD, ATTRIBUTE, UNTHROTTLE)
REQUEST_CHANGES: Final = (FEWER, SHORTER)
WITHHELD: Final = "withheld"
"""The `rule` of a `FREE` change for GPUs that no allocation holds, but a process still fills."""


@dataclass(frozen=True, slots=True)
class Change:
    """A change needed to let a request start. `what` is one of the following.

    - `RAISE_QUOTA`, `RAISE_BUDGET`: raise `rule` (see `quota.checks`) of quota `subject` by
      `amount`.
    - `FREE`, `GROW`: free or add `amount` of capacity on `subject`.
    - `READY`: make `subject` schedulable.
    - `ADD`: add a node or provider with `amount` (one change per kind) that meets `conditions`. Its GPU
      must have at least `card_mib` of memory.
    - `FEWER`: request `amount` fewer members, or lower `gang_min` if that is the subject.
    - `SHORTER`: request a duration of at most `amount` ms.
    - `DRAW`: submit the request with the reservation `subject`.
    - `ATTRIBUTE`: give all nodes the same value for attribute `subject`.
    - `UNTHROTTLE`: lower the measured use of `kind` on `subject` to `amount` thousandths.
    - `AHEAD`, `OVERTAKING`: `amount` earlier or later pending requests must be gone first.
      `request_ids` has the oldest.

    Resource amounts are canonical units of `kind`, or unit-seconds for a budget. GPUs count only if
    they are of one of `models`, if there are any, and meet `conditions`.
    """

    what: str
    subject: str
    kind: str
    amount: int
    alternative: int = 0
    rule: str = ""
    request_ids: tuple[int, ...] = ()
    card_mib: int = 0
    models: tuple[str, ...] = ()
    conditions: str = ""


@dataclass(frozen=True, slots=True)
class BlockerSets:
    """Independently verifiable evidence that a request cannot start now.

    Attributes:
        sets: Minimal blocker sets. Each is sufficient to block the alternative it names, and every
            alternative has at least one.
        changes: Minimal changes that together let the alternative they name start; empty if none
            exist.
    """

    sets: tuple[tuple[Blocker, ...], ...]
    changes: tuple[Change, ...]
