"""The migrations and reservations that wait for capacity. See `scheduler.capacity_waits.waits`.

A *wait* records that its *owner*, an allocation that must move or a reservation, found no room. It
takes one of three forms:

- Without suppliers, it keeps no capacity yet, and only records what the owner needs.
- With suppliers, it has a *hold*: capacity freed on them is kept from the requests that do not
  outrank the wait.
- With a `claim_id` too, the hold is a *claim*, which no request may use. This is for a migration
  that has preempted other allocations to make room.

A claim thus has two IDs. `owner_id` is the running allocation that must move. `claim_id` is the
request that was built to search for victims, and their preemption notices name it as the preemptor.
"""

from __future__ import annotations

from dataclasses import replace

from raftalloc.core.model.events import Promised
from raftalloc.core.model.waits import CapacityAwaited
from raftalloc.core.state.queue.planned_starts import PlannedStart, build_planned_start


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
        if wait.claim_id:
            self.claims[wait.claim_id] = wait.owner_id
        if wait.suppliers:
            self.holds[wait.owner_id] = _to_planned_start(wait)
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


def _to_planned_start(wait: CapacityAwaited) -> PlannedStart:
    """Express a hold as a planned start, so that placement can treat both alike."""
    # A wait has no pending request, so `request_id` is the claim's ID, or 0 for an ordinary hold.
    event = Promised(
        request_id=wait.claim_id,
        start_ms=wait.start_ms,
        end_ms=wait.end_ms,
        held=bool(wait.claim_id),  # `Promised.held` marks a claim, not a hold.
        members=len(wait.nodes),
        demand=wait.demand,
        nodes=wait.nodes,
        suppliers=wait.suppliers,
        devices=wait.devices,
    )
    return replace(build_planned_start(event), is_wait=True)
