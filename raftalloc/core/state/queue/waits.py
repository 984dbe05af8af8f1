"""The migrations and reservations that wait for capacity. See `scheduler.capacity_waits.waits`.

A wait without suppliers only records what its owner needs. With suppliers, it has a plan: a wait hold,
or a wait claim if its owner has victims.

A wait claim has two IDs. `owner_id` is the running allocation that must move. `claim_id` is the
request that was built to search for victims, and their preemption notices name it as the preemptor.
"""

from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.state.queue.plans import PlannedStart, build_wait_plan, kind_of_wait


class Waits:
    """Waits by the ID of their allocation or reservation.

    Attributes:
        holds: The capacity that a wait keeps, in the form that placement respects. Derived.
        by_supplier: The owners of the holds on each node or provider. Derived.
        claims: The owner of each claim ID. Derived.
    """

    def __init__(self) -> None:
        self.by_id: dict[int, CapacityAwaited] = {}
        self.holds: dict[int, PlannedStart] = {}
        self.by_supplier: dict[str, dict[int, None]] = {}
        self.claims: dict[int, int] = {}

    def add(self, wait: CapacityAwaited) -> None:
        """Record a wait, and index its hold and claim if it has them."""
        self.by_id[wait.owner_id] = wait
        if kind_of_wait(wait).is_claim:
            self.claims[wait.claim_id] = wait.owner_id
        if wait.suppliers:
            self.holds[wait.owner_id] = build_wait_plan(wait)
        for node_id in wait.suppliers:
            self.by_supplier.setdefault(node_id, {})[wait.owner_id] = None

    def remove(self, owner_id: int) -> None:
        wait = self.by_id.pop(owner_id)
        self.claims.pop(wait.claim_id, None)
        self.holds.pop(owner_id, None)
        for node_id in dict.fromkeys(wait.suppliers):  # A supplier is listed once per kind.
            del self.by_supplier[node_id][owner_id]
            if not self.by_supplier[node_id]:
                del self.by_supplier[node_id]

    def on_supplier(self, node_id: str) -> list[CapacityAwaited]:
        """Return the waits that have a hold on a node or provider."""
        return [self.by_id[owner_id] for owner_id in self.by_supplier.get(node_id, ())]
