"""Events of an allocation's life cycle."""

from dataclasses import dataclass

from raftalloc.base.frozen import fast_init
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.placement_spec import (
    Label,
)
from raftalloc.core.model.scheduling.saved_request import (
    NO_REQUEUE,
    NO_SAVED_REQUEST,
    RequeueSpec,
    SavedRequest,
)


@fast_init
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
        end_imposed: Whether `ends_ms` is a reservation's, and so can move later or be lifted.
        shared_draw: Whether it draws from a shared reservation without having named it.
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
    end_imposed: bool = False
    shared_draw: bool = False


@fast_init
@dataclass(frozen=True, slots=True)
class Renewed:
    """An allocation's lease was renewed, its duration was extended, or its imposed end was moved or lifted.

    Attributes:
        allocation_id: The allocation.
        expires_ms: New lease expiry time, or 0 if there is no lease.
        ends_ms: New end time, or 0 if the duration is unlimited.
    """

    allocation_id: int
    expires_ms: int
    ends_ms: int


@dataclass(frozen=True, slots=True)
class Resized:
    """An allocation was resized, or followed its work to another node.

    Attributes:
        allocation_id: The allocation.
        demand: Resources after the resize.
        suppliers: Node or provider for each kind in `demand`, in the same order.
        devices: GPU numbers and the amount granted on each.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
        exceeds_quota: Whether an external scheduler's work grew beyond a quota. Set from rules version 10.
    """

    allocation_id: int
    demand: Vector
    suppliers: tuple[str, ...]
    devices: Vector
    agent_id: str
    workflow_id: str
    node_id: str
    exceeds_quota: bool = False


@dataclass(frozen=True, slots=True)
class Migrating:
    """An allocation began migrating to a replacement that has already been granted, or its deadline changed.

    Attributes:
        allocation_id: The original allocation.
        replacement: The new allocation.
        deadline_ms: Time when the original ends; 0 keeps it until it is released.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The original allocation's node.
        for_drain: Whether it follows the deadline of a drain.
        undo_ms: If that drain was cancelled, the time when the replacement ends, unless the original
            has ended by then.
    """

    allocation_id: int
    replacement: int
    deadline_ms: int
    agent_id: str
    workflow_id: str
    node_id: str
    for_drain: bool = False
    undo_ms: int = 0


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
class Detached:
    """A draw outlived the shared reservation that it had not named, and is now charged to its own quota.

    Attributes:
        allocation_id: The allocation, which remains active.
        reservation_id: The reservation, which is ending.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
        is_ending: Whether it only stays for the grace period after a cancellation. It may then be a
            named draw, and remains charged to the reservation's quota.
    """

    allocation_id: int
    reservation_id: int
    agent_id: str
    workflow_id: str
    node_id: str
    is_ending: bool = False


@dataclass(frozen=True, slots=True)
class Terminated:
    """An operator or a GPU idle timeout terminated an allocation. Its `Ended` event or its notice follows.

    Attributes:
        allocation_id: The allocation.
        principal: The operator, or empty for idleness.
        reason: The explanation.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
        deadline_ms: The end of its grace period, or 0 if it ends at once.
    """

    allocation_id: int
    principal: str
    reason: str
    agent_id: str
    workflow_id: str
    node_id: str
    deadline_ms: int = 0


@fast_init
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
