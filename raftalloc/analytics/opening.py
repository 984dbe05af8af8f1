"""Initialize a ledger from the state at the start of a reporting period."""

from __future__ import annotations

from raftalloc.analytics.ledger import Ledger, OpeningAllocation
from raftalloc.core.model.events import READY
from raftalloc.core.model.pricing import price_class
from raftalloc.core.state.root import State


def open_ledger(ledger: Ledger, state: State) -> None:
    """Seed the quota tree, fleet, reservations and live allocations. O(state size)."""
    fleet = state.fleet
    quotas = state.quotas
    for row in quotas.rows_in_order():
        parent = quotas.parents[row]
        ledger.payers.set_parent(quotas.names[row], quotas.names[parent] if parent >= 0 else "")
    for row in fleet.rows_in_order():
        event = fleet.registered[row]
        assert event is not None, "fleet row has no registration event"
        node_class = price_class(event.attributes, event.devices)
        is_ready = fleet.states[row] == READY
        ledger.register(event.node_id, event.capacity, node_class, is_ready=is_ready)
    for reservation in state.reservations.by_id.values():
        ledger.add_reservation(reservation.event)
    for allocation_id, row in state.allocations.rows.items():
        ledger.seed(allocation_id, _read_allocation(state, row))
    # Open reservations last: `undrawn` already excludes the allocations seeded above.
    for reservation_id, reservation in state.reservations.by_id.items():
        if reservation.open:
            undrawn = dict(reservation.event.demand)
            for row in state.allocations.by_reservation.get(reservation_id, ()):
                for kind, amount, _ in state.allocations.parts(row):
                    if state.kinds.names[kind] in undrawn:
                        undrawn[state.kinds.names[kind]] -= amount
            ledger.open_reservation(reservation_id, undrawn)


def _read_allocation(state: State, row: int) -> OpeningAllocation:
    allocations = state.allocations
    names = state.strings
    parts = {
        state.kinds.names[kind]: (state.fleet.ids[supplier], amount)
        for kind, amount, supplier in allocations.parts(row)
    }
    return OpeningAllocation(
        names.text(allocations.get(row, "agent")),
        names.text(allocations.get(row, "agent_type")),
        names.text(allocations.get(row, "workflow")),
        allocations.get(row, "reservation_id"),
        allocations.get(row, "replaces"),
        parts,
        allocations.get(row, "ends_ms"),
    )
