"""Initialize a ledger from the state at the start of a reporting period."""

from __future__ import annotations

from raftalloc.analytics.ledger import CLASS, Holding, Ledger
from raftalloc.core.model.events import READY
from raftalloc.core.state.root import State


def open_ledger(ledger: Ledger, state: State) -> None:
    """Seed the quota tree, fleet, reservations and live allocations. O(state size)."""
    fleet, quotas = state.fleet, state.quotas
    for row in quotas.rows_in_order():
        parent = quotas.parents[row]
        ledger.payers.set(quotas.names[row], quotas.names[parent] if parent >= 0 else "")
    for row in fleet.rows_in_order():
        event = fleet.registered[row]
        assert event is not None, "fleet row has no registration event"
        node_class = dict(event.attributes).get(CLASS, "")
        is_ready = fleet.states[row] == READY
        ledger.register(event.node_id, event.capacity, node_class, is_ready=is_ready)
    for reservation in state.reservations.by_id.values():
        ledger.book(reservation.made)
    for allocation_id, row in state.leases.rows.items():
        ledger.begin(allocation_id, _holding(state, row))
    # Open reservations last: `remaining` already excludes the allocations seeded above.
    for ident, reservation in state.reservations.by_id.items():
        if reservation.open:
            ledger.open(ident, reservation.remaining)


def _holding(state: State, row: int) -> Holding:
    leases, names = state.leases, state.names
    parts = {
        state.kinds.names[kind]: (state.fleet.ids[supplier], amount)
        for kind, amount, supplier in leases.parts(row)
    }
    return Holding(
        names.text(leases.get(row, "agent")),
        names.text(leases.get(row, "agent_type")),
        names.text(leases.get(row, "workflow")),
        leases.get(row, "reservation_id"),
        leases.get(row, "replaces"),
        parts,
    )
