"""Events of reservations."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from raftalloc.core.model.commands import (
    Constraint,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling import reservation_templates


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
        template_id: Recurring, conditional or named reservation that booked it, or 0.
        whole_node: Whether it stands for a whole node of an elastic pool, whose size may differ.
        maintenance: Whether it is a maintenance window, which has no draws and is charged to no quota.
        in_place: Whether a maintenance window leaves allocations in place instead of migrating them.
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
    whole_node: bool = False
    maintenance: bool = False
    in_place: bool = False


@dataclass(frozen=True, slots=True)
class ReservationDefined:
    """A recurring, conditional or named reservation was created or changed. It holds no capacity itself.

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
        tenant: The quota within which the awaited workflow resolves; empty for the cluster.
        name: Name within its quota, if any. The next two fields are recorded only with a name.
        earliest: Whether it books the first window that fits.
        wait_ms: Time that a conditional reservation was given until it expires.
        tentative: Whether it may be accepted over work that has no end.
        limited_protection: Whether the caller lacked the permission `non-preemptible`.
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
    tenant: str = ""
    name: str = ""
    earliest: bool = False
    wait_ms: int = 0
    tentative: bool = False
    limited_protection: bool = False


@dataclass(frozen=True, slots=True)
class ReservationMoved:
    """A reservation was bound to another node, provider or set of devices.

    Attributes:
        reservation_id: The reservation.
        node_id: New node; empty if only providers are used.
        suppliers: New node or provider for each reserved kind.
        devices: GPU numbers and the amount reserved on each.
        reduced_by: Amounts that a reservation of a whole node loses, because the new one is smaller.
    """

    reservation_id: int
    node_id: str
    suppliers: tuple[str, ...]
    devices: Vector
    reduced_by: Vector = ()

    def reduce(self, amounts: Iterable[tuple[str, int]]) -> Vector:
        lost = dict(self.reduced_by)
        return tuple((kind, amount - lost.get(kind, 0)) for kind, amount in amounts)


@dataclass(frozen=True, slots=True)
class ReservationChanged:
    """A reservation's amounts or end changed in place. It keeps its node and its draws.

    Attributes:
        reservation_id: The reservation.
        demand: Resources reserved from now on.
        suppliers: Node or provider for each kind in `demand`, in the same order.
        devices: GPU numbers and the amount reserved on each.
        end_ms: End of the window, exclusive; 0 for a standing reservation.
        old_demand: Resources reserved until now.
    """

    reservation_id: int
    demand: Vector
    suppliers: tuple[str, ...]
    devices: Vector
    end_ms: int
    old_demand: Vector

    def of(self, booking: ReservationMade) -> ReservationMade:
        """Return the reservation's settings after the change."""
        return replace(
            booking,
            demand=self.demand,
            suppliers=self.suppliers,
            devices=self.devices,
            end_ms=self.end_ms,
        )

    def undrawn(self, before: Mapping[str, int]) -> dict[str, int]:
        """Return the undrawn amounts after the change, given those before it."""
        old = dict(self.old_demand)
        return {
            kind: before.get(kind, 0) + amount - old.get(kind, 0) for kind, amount in self.demand
        }


@dataclass(frozen=True, slots=True)
class ReservationOpened:
    """A reservation's window opened and its capacity is now held.

    Attributes:
        reservation_id: The reservation.
    """

    reservation_id: int


@dataclass(frozen=True, slots=True)
class ReservationEnded:
    """A reservation ended, after all allocations made from it had ended or been detached.

    Attributes:
        reservation_id: The reservation.
        reason: `COMPLETED`, `CANCELLED`, `BROKEN` (its capacity became unavailable), `UNUSED`,
            `EXPIRED` (a conditional reservation was not booked in time) or `REPLACED` (a named
            reservation or a maintenance window was changed).
        agent_id: Owning agent.
        workflow_id: Owning workflow.
    """

    reservation_id: int
    reason: str
    agent_id: str
    workflow_id: str


@dataclass(frozen=True, slots=True)
class ReservationAtRisk:
    """A reservation lost a node or provider and no other could take over. It will be retried.

    Attributes:
        reservation_id: The reservation.
        reason: `NODE_LOST`, `DRAINED`, `MAINTENANCE`, `NODE_REMOVED`, `NODE_CHANGED` (its pool,
            attributes, taints or GPU models no longer match), `OVERBOOKED` (it has too little capacity),
            `AWAITING_CAPACITY` (it is tentative, and work without an end is in its way),
            `AWAITING_QUOTA` (such work holds its quota) or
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
