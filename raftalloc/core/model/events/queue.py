"""Events of the queue and its planned starts."""

from dataclasses import dataclass

from raftalloc.base.frozen import fast_init
from raftalloc.core.model.commands import (
    CONSERVATIVE,
    NO_PREEMPTION,
    NO_RECLAIM,
    PRIORITY_WITH_FAIRSHARE,
    Constraint,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.placement_spec import (
    NO_PLACEMENT_SPEC,
    GangRole,
    PlacementSpec,
    total_demand,
)


@dataclass(frozen=True, slots=True)
class QueueSet:
    """The scheduler settings changed.

    Attributes:
        order: Queue ordering policy.
        ageing_ms: Wait per priority class after which a starved request is overdue; 0 disables ageing.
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


@fast_init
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
        blocker: The cause of its wait, as `TYPE:KIND:NAME`; empty if none was recorded.
        renews_wait: Whether the request is withdrawn unless renewed within each `lease_ttl_ms`.
        tenant: The quota within which its agent, workflow and labels resolve; empty for the cluster.
        needs_fleet: Whether it has kinds that the reservation which it names lacks.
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
    renews_wait: bool = False
    tenant: str = ""
    needs_fleet: bool = False

    def total(self, members: int) -> Vector:
        """Return the demand of some members. A gang with roles counts only as a whole."""
        return total_demand(self.demand, members, self.terms.roles)

    def mean_demand(self) -> Vector:
        """Return the demand per member, averaged over any roles and rounded up."""
        if not self.terms.roles:
            return self.demand
        return tuple((kind, -(-total // self.count)) for kind, total in self.total(self.count))


@fast_init
@dataclass(frozen=True, slots=True)
class WaitRenewed:
    """A pending request's lease was renewed.

    Attributes:
        request_id: The pending request.
        expires_ms: New lease expiry time.
    """

    request_id: int
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Prioritized:
    """A pending request's priority was changed.

    Attributes:
        request_id: The pending request.
        priority: New priority class.
        principal: The caller who changed it.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    request_id: int
    priority: int
    principal: str
    agent_id: str
    workflow_id: str


@dataclass(frozen=True, slots=True)
class Aged:
    """A pending request's rank changed because of its wait.

    Attributes:
        request_id: The pending request.
        level: Priority classes gained. From rules version 4, 4 means overdue and 0 no longer overdue.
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
        roles: The last members of a gang, whose demands replace `demand`.
        gpu_models: The GPU models whose quota it keeps. Empty unless some quota names a model.
        reservation_id: The reservation that will supply the request's other kinds, or 0.
        spare_kinds: Provider kinds that the request is not short of. Work without a duration may still use them.
        is_near: Whether the start is so near that only the agents which it awaits may use `spare_kinds`.
        standby_nodes: Further nodes on which a hold keeps as much as on its first, since other work refills its own.
        standby_since_ms: When each of those was added.
        awaits_quota: Whether the request must still wait for quota, so that higher priorities may use the capacity.
            Set from rules version 11.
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
    roles: tuple[GangRole, ...] = ()
    gpu_models: tuple[str, ...] = ()
    reservation_id: int = 0
    spare_kinds: tuple[str, ...] = ()
    is_near: bool = False
    standby_nodes: tuple[str, ...] = ()
    standby_since_ms: tuple[int, ...] = ()
    awaits_quota: bool = False

    def total(self) -> Vector:
        """Return the demand of all planned members."""
        return total_demand(self.demand, self.members, self.roles)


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
class Withdrawn:
    """A request's pending members left the queue without being granted.

    Attributes:
        request_id: The request.
        reason: `CANCELLED`, `DEADLINE`, `LEASE_EXPIRED`, `RESERVATION_ENDED` or `GANG_REDUCED`.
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
        blocker: The cause, if the request lacked a resource or quota, as `TYPE:KIND:NAME`; otherwise empty.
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
