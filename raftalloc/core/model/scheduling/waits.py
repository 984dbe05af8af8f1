"""Events of migrations and reservations that wait for capacity.

Storage format: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass

from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.quantities import Vector


@dataclass(frozen=True, slots=True)
class CapacityAwaited:
    """A migration or reservation waits for capacity, and may keep it as it is freed.

    Attributes:
        owner_id: The allocation that must move, or the reservation.
        priority: Its priority class.
        demand: Resources per node.
        constraints: Conditions on node attributes.
        start_ms: Time from which it needs the capacity.
        end_ms: Time until which it needs the capacity; 0 means no end.
        node_id: The node or provider that the allocation must leave; empty for a reservation.
        nodes: The node of each member for which capacity is kept, if any.
        suppliers: Node or provider for each kind in `demand`, concatenated by member.
        devices: GPU numbers and amounts, concatenated by member.
        since_ms: Time when it began to wait.
        review_ms: Time from which other suppliers may be chosen.
        claim_id: The preemptor that its victims' notices name, or 0 if it has none.
    """

    owner_id: int
    priority: int
    demand: Vector
    constraints: tuple[Constraint, ...]
    start_ms: int
    end_ms: int
    node_id: str = ""
    nodes: tuple[str, ...] = ()
    suppliers: tuple[str, ...] = ()
    devices: Vector = ()
    since_ms: int = 0
    review_ms: int = 0
    claim_id: int = 0


@dataclass(frozen=True, slots=True)
class CapacityWaitEnded:
    """A migration or reservation no longer waits for capacity.

    Attributes:
        owner_id: The allocation or reservation.
    """

    owner_id: int
