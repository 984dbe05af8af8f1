"""Events: the records that `evolve` applies to change the state.

Each event is self-contained, so history queries and replay can decode it without other entries.
Timestamps are epoch milliseconds on the cluster clock. Amounts are in canonical units (see
`quantities`) unless stated otherwise. Field types are restricted as for commands.

Storage format: append fields with defaults; never rename, reorder or reuse them. The order of the
`Event` union is also stored. The event reference is generated from the class docstrings.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raftalloc.core.model import access, costs, pools, reservation_templates, throttle_events
from raftalloc.core.model.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.core.model.audit import CallRecorded
from raftalloc.core.model.commands import (
    CONSERVATIVE,
    NO_PREEMPTION,
    NO_RECLAIM,
    PRIORITY_WITH_FAIRSHARE,
    WEIGHT_ONE,
    Constraint,
)
from raftalloc.core.model.drains import DrainTried
from raftalloc.core.model.placement_spec import (
    NO_PLACEMENT_SPEC,
    Label,
    PlacementSpec,
    TypicalDemand,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import (
    NO_QUOTA_SPEC,
    QuotaBurst,
    QuotaOverrun,
    QuotaPassed,
    QuotaSpec,
)
from raftalloc.core.model.saved_request import (
    NO_REQUEUE,
    NO_SAVED_REQUEST,
    RequeueSpec,
    SavedRequest,
)

HOUR_MS: Final = 3_600_000

READY: Final = 1
CORDONED: Final = 2
DRAINING: Final = 3
LOST: Final = 4
NODE_STATE_NAMES: Final = {READY: "READY", CORDONED: "CORDONED", DRAINING: "DRAINING", LOST: "LOST"}

RELEASED: Final = "RELEASED"
LEASE_EXPIRED: Final = "LEASE_EXPIRED"
DURATION_ENDED: Final = "DURATION_ENDED"
NODE_REMOVED: Final = "NODE_REMOVED"
DRAINED: Final = "DRAINED"
RESERVATION_ENDED: Final = "RESERVATION_ENDED"
CANCELLED: Final = "CANCELLED"
DEADLINE: Final = "DEADLINE"
GANG_REDUCED: Final = "GANG_REDUCED"
PREEMPTED: Final = "PREEMPTED"
MIGRATED: Final = "MIGRATED"
MIGRATION_UNDONE: Final = "MIGRATION_UNDONE"
NODE_LOST: Final = "NODE_LOST"
TERMINATED: Final = "TERMINATED"
END_REASONS: Final = (
    RELEASED, LEASE_EXPIRED, DURATION_ENDED, NODE_REMOVED, DRAINED, RESERVATION_ENDED, CANCELLED, DEADLINE,
    GANG_REDUCED, PREEMPTED, MIGRATED, MIGRATION_UNDONE, NODE_LOST, TERMINATED,
)  # fmt: skip

COMPLETED: Final = "COMPLETED"
BROKEN: Final = "BROKEN"
NODE_CHANGED: Final = "NODE_CHANGED"
OVERBOOKED: Final = "OVERBOOKED"
AWAITING_NODE: Final = "AWAITING_NODE"
UNUSED: Final = "UNUSED"
EXPIRED: Final = "EXPIRED"


@dataclass(frozen=True, slots=True)
class QueueSet:
    """The scheduler settings changed.

    Attributes:
        order: Queue ordering policy.
        ageing_ms: Wait time that raises a request by one priority class; 0 disables ageing.
        backfill: Backfill mode: greedy, easy or conservative.
        depth: Number of queue buckets that conservative backfill protects.
        preemption: Priority preemption mode.
        grace_ms: Notice given to preemption victims.
        min_run_ms: Minimum run time before an allocation can be preempted.
        per_hour: Maximum victims per agent type per hour; 0 means unlimited.
        half_life_ms: Half-life of historical usage; 0 disables decay.
        reset: Calendar period after which historical usage resets; 0 means never.
        past_weight: Weight of historical relative to current usage in dominant shares, in
            thousandths.
        reclaim: Mode for reclaiming borrowed quota.
        cpu_threshold: Measured CPU use above which a node is throttled, in percent; 0 means never.
        memory_threshold: The same for memory.
        lost_timeout_ms: Time after which the allocations on a lost node end; 0 means never.
    """

    order: int = PRIORITY_WITH_FAIRSHARE
    ageing_ms: int = 3_600_000
    backfill: int = CONSERVATIVE
    depth: int = 4
    preemption: int = NO_PREEMPTION
    grace_ms: int = 30_000
    min_run_ms: int = 60_000
    per_hour: int = 60
    half_life_ms: int = 0
    reset: int = 0
    past_weight: int = 0
    reclaim: int = NO_RECLAIM
    cpu_threshold: int = 0
    memory_threshold: int = 0
    lost_timeout_ms: int = 0


@dataclass(frozen=True, slots=True)
class PastReset:
    """Historical usage was reset at the end of a calendar period.

    Attributes:
        reset: The period: daily, weekly or monthly.
    """

    reset: int


@dataclass(frozen=True, slots=True)
class Aged:
    """A pending request's effective priority rose because of its wait time.

    Attributes:
        request_id: The pending request.
        level: Number of priority classes gained so far.
    """

    request_id: int
    level: int


@dataclass(frozen=True, slots=True)
class Promised:
    """The scheduler planned a start time and placement for a pending request.

    Attributes:
        request_id: The pending request.
        start_ms: Latest start time, based on the known end times of allocations.
        end_ms: Planned end time, or 0 if the duration is unlimited.
        held: Whether this is a preemptor's claim, which also bars use of the capacity before the
            start.
        members: Number of members planned.
        demand: Resources per member.
        nodes: Node of each member; empty for a member that uses only providers.
        suppliers: Node or provider for each kind in `demand`, concatenated by member.
        devices: GPU numbers and amounts, concatenated by member.
        expires_ms: Nonzero for a hold, which also waits for allocations that have no end time. Freed
            resources are kept for the request from `start_ms` until this time. A hold without
            `suppliers` keeps only quota.
    """

    request_id: int
    start_ms: int
    end_ms: int
    held: bool
    members: int
    demand: Vector
    nodes: tuple[str, ...]
    suppliers: tuple[str, ...]
    devices: Vector
    expires_ms: int = 0


@dataclass(frozen=True, slots=True)
class PromiseDropped:
    """A pending request's planned start was cancelled.

    Attributes:
        request_id: The pending request.
    """

    request_id: int


@dataclass(frozen=True, slots=True)
class Unpromised:
    """No start time could be planned for a pending request, so others may overtake it.

    Attributes:
        request_id: The pending request.
        next_ms: Earliest time of the next planning attempt.
    """

    request_id: int
    next_ms: int


@dataclass(frozen=True, slots=True)
class Sought:
    """The scheduler searched for preemption victims on behalf of a pending request.

    Attributes:
        request_id: The pending request.
        next_ms: Time of the next search.
    """

    request_id: int
    next_ms: int


@dataclass(frozen=True, slots=True)
class Preempting:
    """An allocation was selected for preemption and its grace period began.

    Attributes:
        allocation_id: The victim.
        preemptor: ID of the preempting request, reservation or pool eviction; 0 for an exceeded
            quota, negative for an exhausted budget.
        deadline_ms: Time when the victim ends, unless it is released or spared first.
        agent_id: The victim's agent.
        workflow_id: The victim's workflow.
        node_id: The victim's node.
        quota: Quota from which resources are reclaimed; empty for priority preemption.
    """

    allocation_id: int
    preemptor: int
    deadline_ms: int
    agent_id: str
    workflow_id: str
    node_id: str
    quota: str = ""


@dataclass(frozen=True, slots=True)
class Spared:
    """An allocation's preemption was cancelled.

    Attributes:
        allocation_id: The former victim.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
    """

    allocation_id: int
    agent_id: str
    workflow_id: str
    node_id: str


@dataclass(frozen=True, slots=True)
class KindDefined:
    """A resource subtype was registered for the first time.

    Attributes:
        kind: Dotted name, such as `disk.nvme`.
    """

    kind: str


@dataclass(frozen=True, slots=True)
class WeightsSet:
    """The `best_fit` scoring weights were recomputed after fleet capacity changed.

    Attributes:
        weights: Weight per kind, inversely proportional to the fleet's capacity.
    """

    weights: Vector


@dataclass(frozen=True, slots=True)
class NodeRegistered:
    """A node or provider was added or updated.

    Attributes:
        node_id: The node or provider.
        provider: Whether it is a cluster-wide provider.
        capacity: Total resources offered.
        devices: One model name per GPU.
        attributes: Key-value pairs that placement constraints can match.
        static: Whether it is exempt from heartbeat checks.
        taints: Key-value pairs that exclude requests without a matching toleration.
        soft_taints: Taints that make the node a last resort instead of excluding it.
    """

    node_id: str
    provider: bool
    capacity: Vector
    devices: tuple[str, ...]
    attributes: tuple[tuple[str, str], ...]
    static: bool
    taints: tuple[tuple[str, str], ...] = ()
    soft_taints: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class NodeStateChanged:
    """A node became ready, cordoned, draining or lost.

    Attributes:
        node_id: The node or provider.
        state: The new state.
        deadline_ms: Drain deadline, or 0 if there is none.
    """

    node_id: str
    state: int
    deadline_ms: int = 0


@dataclass(frozen=True, slots=True)
class NodeRemoved:
    """An empty node or provider was removed.

    Attributes:
        node_id: The node or provider.
    """

    node_id: str


@dataclass(frozen=True, slots=True)
class QuotaSet:
    """A quota was created or updated.

    Attributes:
        name: Quota name.
        parent: Name of the parent quota.
        limits: Maximum concurrent usage; omitted kinds are unlimited.
        implicit: Whether it was created automatically for an unconfigured agent type.
        weight: Fair-share weight, in thousandths.
        allowance: Other settings, such as nominal quota, per-agent limits, budgets and bursts.
        version: Log index of the change, or 0 if unversioned.
    """

    name: str
    parent: str
    limits: Vector
    implicit: bool = False
    weight: int = WEIGHT_ONE
    allowance: QuotaSpec = NO_QUOTA_SPEC
    version: int = 0


@dataclass(frozen=True, slots=True)
class QuotaDeleted:
    """A quota was deleted.

    Attributes:
        name: Quota name.
        version: New version of the quota tree, or 0 if unversioned.
    """

    name: str
    version: int = 0


@dataclass(frozen=True, slots=True)
class Queued:
    """A request was queued because some or all of its members could not start.

    Attributes:
        request_id: The request.
        count: Total number of members.
        gang: Whether the members must start together.
        agent_id: Owning agent.
        agent_type: Agent type, which selects the quota.
        workflow_id: Owning workflow.
        principal: Authenticated caller.
        priority: Requested priority class.
        demand: Resources per member.
        gpu_models: Acceptable GPU models; empty means any.
        constraints: Conditions on node attributes.
        duration_ms: Requested run time; 0 means unlimited.
        lease_ttl_ms: Lease duration; 0 means no lease.
        policy: Placement policy.
        reservation_id: Reservation to allocate from, or 0.
        deadline_ms: Time when the request times out.
        started: Number of members already granted.
        protected: Whether the allocations will be exempt from preemption.
        terms: Additional placement requirements.
        requeue: Whether preempted members are queued again.
        again_of: Preempted allocation that this request resubmits, or 0.
        behind: Preempting request that this request must not overtake, or 0.
        blocker: The shortage that made it wait, as `TYPE:KIND:NAME`; empty if none was recorded.
    """

    request_id: int
    count: int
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
    deadline_ms: int
    started: int = 0
    protected: bool = False
    terms: PlacementSpec = NO_PLACEMENT_SPEC
    requeue: bool = False
    again_of: int = 0
    behind: int = 0
    blocker: str = ""


@dataclass(frozen=True, slots=True)
class Granted:
    """An allocation was granted.

    Attributes:
        allocation_id: The new allocation.
        request_id: The request it belongs to.
        agent_id: Owning agent.
        agent_type: Agent type, which selects the quota.
        workflow_id: Owning workflow.
        principal: Authenticated caller.
        priority: Priority class.
        demand: Resources granted.
        node_id: Chosen node; empty if only providers are used.
        suppliers: Node or provider for each kind in `demand`, in the same order.
        devices: GPU numbers and the amount granted on each.
        token: Fencing token.
        expires_ms: Lease expiry time, or 0 if there is no lease.
        ends_ms: End time, or 0 if the duration is unlimited.
        lease_ttl_ms: Lease duration; 0 means no lease.
        reservation_id: Reservation it was allocated from, or 0.
        waited_ms: Time spent in the queue.
        protected: Whether it is exempt from preemption.
        labels: Key-value pairs for spread and affinity rules.
        alternative: Number of the granted alternative, from 1; 0 for the primary demand.
        again: Request to resubmit after preemption, if any.
        wish: Placement requirements saved for later migration or resizing.
        replaces: Allocation that is migrating to this one, or 0.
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
    expires_ms: int
    ends_ms: int
    lease_ttl_ms: int
    reservation_id: int
    waited_ms: int
    protected: bool = False
    labels: tuple[Label, ...] = ()
    alternative: int = 0
    again: RequeueSpec = NO_REQUEUE
    wish: SavedRequest = NO_SAVED_REQUEST
    replaces: int = 0


@dataclass(frozen=True, slots=True)
class Renewed:
    """An allocation's lease was renewed or its duration was extended.

    Attributes:
        allocation_id: The allocation.
        expires_ms: New lease expiry time, or 0 if there is no lease.
        ends_ms: New end time, or 0 if the duration is unlimited.
    """

    allocation_id: int
    expires_ms: int
    ends_ms: int


@dataclass(frozen=True, slots=True)
class Ended:
    """An allocation ended and its resources were freed.

    Attributes:
        allocation_id: The allocation.
        reason: `RELEASED`, `LEASE_EXPIRED`, `DURATION_ENDED`, `PREEMPTED` or another end reason.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
    """

    allocation_id: int
    reason: str
    agent_id: str
    workflow_id: str
    node_id: str


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """A request's pending members left the queue without being granted.

    Attributes:
        request_id: The request.
        reason: `CANCELLED`, `DEADLINE`, `RESERVATION_ENDED` or `GANG_REDUCED`.
        count: Number of members withdrawn.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    request_id: int
    reason: str
    count: int
    agent_id: str
    workflow_id: str


@dataclass(frozen=True, slots=True)
class Refused:
    """A command was rejected.

    Attributes:
        code: Rejection code.
        field: Request field that caused the rejection.
        subject: ID, name or resource kind concerned.
        numbers: Named values, such as the amount requested and the limit.
        agent_id: The command's agent, if any.
        workflow_id: The command's workflow, if any.
        blocker: The shortage behind a rejected request, as `TYPE:KIND:NAME`; otherwise empty.
        agent_type: The agent type of a request that has a blocker.
    """

    code: str
    field: str
    subject: str
    numbers: tuple[tuple[str, int], ...]
    agent_id: str = ""
    workflow_id: str = ""
    blocker: str = ""
    agent_type: str = ""


@dataclass(frozen=True, slots=True)
class ReservationMade:
    """Capacity was reserved for a time window. A reservation of several nodes has one event each.

    Attributes:
        reservation_id: The new reservation.
        agent_id: Owning agent.
        agent_type: Agent type, which selects the quota.
        workflow_id: Owning workflow.
        principal: Authenticated caller.
        priority: Priority class.
        demand: Resources reserved.
        node_id: Chosen node; empty if only providers are used.
        suppliers: Node or provider for each kind in `demand`, in the same order.
        devices: GPU numbers and the amount reserved on each.
        start_ms: Start of the window, inclusive.
        end_ms: End of the window, exclusive; 0 for a standing reservation.
        gpu_models: Acceptable GPU models; empty means any.
        constraints: Conditions on node attributes.
        pool: Required pool; empty means any.
        group_id: ID of the first node's reservation if there are several, otherwise 0.
        shared_with: Quota subtrees whose requests draw from it without naming it.
        idle_ms: Time without draws after which it ends; 0 means never.
        template_id: Recurring or conditional reservation that booked it, or 0.
    """

    reservation_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector
    start_ms: int
    end_ms: int
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    pool: str = ""
    group_id: int = 0
    shared_with: tuple[str, ...] = ()
    idle_ms: int = 0
    template_id: int = 0


@dataclass(frozen=True, slots=True)
class ReservationDefined:
    """A recurring or conditional reservation was created. It holds no capacity itself.

    Attributes:
        reservation_id: The new reservation.
        agent_id: Owning agent.
        agent_type: Agent type, which selects the quota.
        workflow_id: Owning workflow.
        principal: Authenticated caller.
        priority: Priority class.
        demand: Resources per node; empty for whole nodes.
        start_ms: Time before which no occurrence starts.
        duration_ms: Length of each window; 0 means no end.
        gpu_models: Acceptable GPU models; empty means any.
        constraints: Conditions on node attributes.
        pool: Required pool; empty means any.
        nodes: Number of nodes, or -1 for all that match.
        shared_with: Quota subtrees whose requests draw from it without naming it.
        idle_ms: Time without draws after which a window ends; 0 means never.
        cron: Schedule of a recurring reservation.
        timezone: IANA time zone of the schedule.
        trigger: Trigger name or workflow ID that a conditional reservation waits for.
        trigger_on: 0 for a name, 1 for the start of a workflow, 2 for its end.
        expires_ms: Time when a conditional reservation expires unless it has been booked.
    """

    reservation_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    principal: str
    priority: int
    demand: Vector
    start_ms: int
    duration_ms: int
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    pool: str = ""
    nodes: int = 1
    shared_with: tuple[str, ...] = ()
    idle_ms: int = 0
    cron: str = ""
    timezone: str = ""
    trigger: str = ""
    trigger_on: int = reservation_templates.ON_NAME
    expires_ms: int = 0


@dataclass(frozen=True, slots=True)
class ReservationMoved:
    """A reservation was bound to another node, provider or set of devices.

    Attributes:
        reservation_id: The reservation.
        node_id: New node; empty if only providers are used.
        suppliers: New node or provider for each reserved kind.
        devices: GPU numbers and the amount reserved on each.
    """

    reservation_id: int
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector


@dataclass(frozen=True, slots=True)
class ReservationOpened:
    """A reservation's window opened and its capacity is now held.

    Attributes:
        reservation_id: The reservation.
    """

    reservation_id: int


@dataclass(frozen=True, slots=True)
class ReservationEnded:
    """A reservation ended, after all allocations made from it had ended.

    Attributes:
        reservation_id: The reservation.
        reason: `COMPLETED`, `CANCELLED`, `BROKEN` (its capacity became unavailable), `UNUSED` or
            `EXPIRED` (a conditional reservation was not booked in time).
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    reservation_id: int
    reason: str
    agent_id: str
    workflow_id: str


@dataclass(frozen=True, slots=True)
class LeaderTook:
    """A new leader took over and extended all leases by the outage.

    The same leader repeats this after a long operation has kept renewals waiting.

    Attributes:
        replica_id: The new leader, or `system:restore` in the first entry of a restored cluster.
        gap_ms: Time without a leader.
    """

    replica_id: str
    gap_ms: int


@dataclass(frozen=True, slots=True)
class RulesSwitched:
    """The cluster switched to another version of the decision rules.

    Attributes:
        version: The new rules version.
    """

    version: int


@dataclass(frozen=True, slots=True)
class SessionOpened:
    """A client opened an idempotency session.

    Attributes:
        session: Session ID.
        principal: Authenticated caller that owns the session.
    """

    session: int
    principal: str


@dataclass(frozen=True, slots=True)
class SessionsExpired:
    """Idle sessions and old idempotency keys expired.

    Attributes:
        before_ms: Cutoff for the time of last use. Expired keys leave a tombstone.
    """

    before_ms: int


@dataclass(frozen=True, slots=True)
class WorkloadSet:
    """The demand mix that `fgd` and `least_waste` use to estimate fragmentation was updated.

    Attributes:
        live: Number of active allocations when the mix was sampled.
        shapes: The most common demands and their counts.
        declared: Whether the mix was supplied explicitly, in which case it is never resampled.
    """

    live: int
    shapes: tuple[TypicalDemand, ...]
    declared: bool = False


@dataclass(frozen=True, slots=True)
class Answered:
    """A command's outcome was recorded so that retries return the same result.

    Attributes:
        session: Session ID, or 0.
        sequence: Sequence number within the session.
        key: Hash of the idempotency key, or empty. From rules version 2, `principal/hash`.
        digest: Command fingerprint, which detects reuse of a key for a different command.
        status: Outcome: granted, queued, rejected or done.
        subject: ID that the command created or changed, or 0.
        count: Number of allocations granted, or a command-specific count.
        token: Fencing token of the first allocation.
        rejection_code: Rejection code, if any.
        rejection_field: Request field that caused the rejection.
        rejection_subject: ID, name or resource kind that the rejection concerns.
        rejection_numbers: The rejection's named values.
    """

    session: int
    sequence: int
    key: str
    digest: int
    status: int
    subject: int
    count: int
    token: int
    rejection_code: str = ""
    rejection_field: str = ""
    rejection_subject: str = ""
    rejection_numbers: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class EntrySkipped:
    """A log entry that could not be applied was skipped with `raftalloc log skip`.

    Attributes:
        digest: Hexadecimal digest of the entry's bytes.
    """

    digest: str


@dataclass(frozen=True, slots=True)
class Resized:
    """An allocation was resized in place.

    Attributes:
        allocation_id: The allocation.
        demand: Resources after the resize.
        suppliers: Node or provider for each kind in `demand`, in the same order.
        devices: GPU numbers and the amount granted on each.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
    """

    allocation_id: int
    demand: Vector
    suppliers: tuple[str, ...]
    devices: Vector
    agent_id: str
    workflow_id: str
    node_id: str


@dataclass(frozen=True, slots=True)
class Migrating:
    """An allocation began migrating to a replacement that has already been granted.

    Attributes:
        allocation_id: The original allocation.
        replacement: The new allocation.
        deadline_ms: Time when the original ends; 0 keeps it until it is released.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The original allocation's node.
    """

    allocation_id: int
    replacement: int
    deadline_ms: int
    agent_id: str
    workflow_id: str
    node_id: str


@dataclass(frozen=True, slots=True)
class Stayed:
    """A migration was cancelled because the replacement ended or its node was lost.

    Attributes:
        allocation_id: The original allocation, which remains active.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The original allocation's node.
    """

    allocation_id: int
    agent_id: str
    workflow_id: str
    node_id: str


@dataclass(frozen=True, slots=True)
class NodeMeasured:
    """A node's load report was recorded or cleared.

    Attributes:
        node_id: The node.
        shares: Utilization per kind, in thousandths; empty clears the report.
        beyond: Measured usage in excess of the amounts allocated at the time.
        until_ms: Time when the report expires.
    """

    node_id: str
    shares: Vector = ()
    beyond: Vector = ()
    until_ms: int = 0


@dataclass(frozen=True, slots=True)
class NodeThrottled:
    """A node stopped accepting non-critical work, or the thresholds that it exceeds changed.

    Attributes:
        node_id: The node.
        thresholds: The exceeded threshold of each kind, in percent.
        shares: Measured utilization per kind, in thousandths.
    """

    node_id: str
    thresholds: Vector
    shares: Vector


@dataclass(frozen=True, slots=True)
class NodeUnthrottled:
    """A throttled node accepts work of every priority again.

    Attributes:
        node_id: The node.
        shares: Measured utilization per kind, in thousandths; empty if the report has expired or
            was cleared.
    """

    node_id: str
    shares: Vector


@dataclass(frozen=True, slots=True)
class BudgetReached:
    """Spending reached a budget's warning threshold or exhausted the budget.

    Attributes:
        quota: Quota name.
        kind: Budgeted resource kind.
        period: Budget period: day, week, month or rolling.
        length_ms: Duration of a rolling period.
        thousandths: Threshold reached; 1000 means exhausted.
        amount: Budget size, in unit-seconds.
        spent: Amount spent, in whole unit-seconds.
        spent_ms: Remainder of the amount spent, in unit-milliseconds.
        ends_ms: End of the current period or rolling step.
    """

    quota: str
    kind: str
    period: int
    length_ms: int
    thousandths: int
    amount: int
    spent: int
    spent_ms: int
    ends_ms: int


@dataclass(frozen=True, slots=True)
class BudgetRenewed:
    """A budget began a new period, or its rolling window advanced by a step.

    Attributes:
        quota: Quota name.
        kind: Budgeted resource kind.
        period: Budget period: day, week, month or rolling.
        length_ms: Duration of a rolling period.
        spent: Amount spent in the finished period or step, in whole unit-seconds.
        spent_ms: Remainder of the amount spent, in unit-milliseconds.
        ends_ms: End of the new period or step.
    """

    quota: str
    kind: str
    period: int
    length_ms: int
    spent: int
    spent_ms: int
    ends_ms: int


@dataclass(frozen=True, slots=True)
class BudgetDelegated:
    """Part of a budget was delegated to the bearer of a token.

    Attributes:
        delegation_id: The new delegation.
        digest: Digest of the token.
        parent: Delegation that was subdivided, or 0.
        quota: Quota that owns the budget.
        agent_id: Delegating agent.
        principal: Authenticated caller.
        amounts: Delegated amounts, in unit-seconds.
        expires_ms: Time when the delegation expires.
    """

    delegation_id: int
    digest: str
    parent: int
    quota: str
    agent_id: str
    principal: str
    amounts: Vector
    expires_ms: int


@dataclass(frozen=True, slots=True)
class DelegationEnded:
    """A budget delegation ended and its balance was refunded.

    Attributes:
        delegation_id: The delegation.
        reason: `RETURNED` or `EXPIRED`.
        agent_id: Delegating agent.
        left: Refunded amounts, in unit-seconds.
    """

    delegation_id: int
    reason: str
    agent_id: str
    left: Vector


@dataclass(frozen=True, slots=True)
class ReservationAtRisk:
    """A reservation lost a node or provider and no other could take over. It will be retried.

    Attributes:
        reservation_id: The reservation.
        reason: `NODE_LOST`, `DRAINED`, `NODE_REMOVED`, `NODE_CHANGED` (its pool, attributes,
            taints or GPU models no longer match), `OVERBOOKED` (it has too little capacity) or
            `AWAITING_NODE` (its elastic pool will add a node before the window).
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The node or provider that can no longer serve it.
    """

    reservation_id: int
    reason: str
    agent_id: str
    workflow_id: str
    node_id: str


@dataclass(frozen=True, slots=True)
class ReservationChecked:
    """The scheduler checked whether a reservation needs a new placement or preemption victims.

    Attributes:
        reservation_id: The reservation.
        next_ms: Time of the next check, or 0 if there is none.
    """

    reservation_id: int
    next_ms: int


@dataclass(frozen=True, slots=True)
class NodeContactChanged:
    """A cordoned or draining node was lost or came back. It keeps its state.

    Attributes:
        node_id: The node or provider.
        lost: Whether its heartbeats have timed out.
    """

    node_id: str
    lost: bool


@dataclass(frozen=True, slots=True)
class Terminated:
    """An operator terminated an allocation. Its `Ended` event follows.

    Attributes:
        allocation_id: The allocation.
        principal: The operator.
        reason: The operator's explanation.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
    """

    allocation_id: int
    principal: str
    reason: str
    agent_id: str
    workflow_id: str
    node_id: str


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
)


@dataclass(frozen=True, slots=True)
class EventRecord:
    """An event and its cause: the command's position in the entry, or -1 for `settle`.

    `previous` is the value that the event replaced, if one is recorded (see `query.previous`).
    """

    event: Event
    cause: int
    previous: Event | None = field(default=None, compare=False, repr=False)
