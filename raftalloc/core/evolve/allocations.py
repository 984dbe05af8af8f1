"""Apply allocation lifecycle events, and charge allocations to suppliers and quotas."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from raftalloc.core.evolve import quotas
from raftalloc.core.evolve.queue import leave_queue, order_changed, promise_dropped
from raftalloc.core.evolve.quotas import charge_holder
from raftalloc.core.model.events import Ended, Granted, LeaderTook, Renewed, Resized
from raftalloc.core.model.nested import text_of_nested
from raftalloc.core.model.saved_request import NO_WISH, Wish
from raftalloc.core.placement import timeline
from raftalloc.core.state.allocation_indexes import labels_of_text
from raftalloc.core.state.allocations import Part, device_set
from raftalloc.core.state.reservations import Reservation
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import GAP_MS_MIN
from raftalloc.core.state.strings import Names


def granted(state: State, event: Granted) -> None:
    """Add and charge an allocation, and advance its request if it was pending."""
    assert event.token == state.token + 1, "fencing tokens must be consecutive"
    state.token = event.token
    state.next_id = max(state.next_id, event.allocation_id + 1)
    parts = _parts_of(state, event)
    row = _fill(state, event, parts)
    state.leases.link(row, parts)
    state.labelled.add(row, event.labels)
    if state.queue.lines.followers:
        state.freed.granted = True
    _charge(state, row, parts, +1)
    state.leases.watch(row)
    order_changed(state, event.agent_type)
    waiting = state.queue.requests.get(event.request_id)
    if waiting is not None:
        claimed = event.request_id in state.promises.held
        promise_dropped(state, event.request_id)
        waiting.started += 1
        if not waiting.left:
            leave_queue(state, event.request_id)
        elif claimed:
            # This member used the claim, so the next may search for victims immediately.
            waiting.seek_ms = state.now_ms
            state.watch_first(event.request_id)


def _parts_of(state: State, event: Granted | Resized) -> list[Part]:
    """Convert an event's resources to (kind column, amount, supplier row) parts."""
    return [
        (state.kinds.column(kind), amount, state.fleet.row(supplier))
        for (kind, amount), supplier in zip(event.demand, event.suppliers, strict=True)
    ]


def _fill(state: State, event: Granted, parts: Sequence[Part]) -> int:
    """Insert an allocation into the table and return its row."""
    leases, names, fleet = state.leases, state.names, state.fleet
    row = leases.add(event.allocation_id)
    _fill_parts(state, row, parts, event)
    columns = leases.table.columns
    for column, value in (
        ("request_id", event.request_id),
        ("agent", names.acquire(event.agent_id)),
        ("agent_type", names.acquire(event.agent_type)),
        ("workflow", names.acquire(event.workflow_id)),
        ("principal", names.acquire(event.principal)),
        ("quota", _quota_row(state, event.agent_type, event.reservation_id)),
        ("priority", event.priority),
        ("node", fleet.row(event.node_id) if event.node_id else -1),
        ("token", event.token),
        ("granted_ms", state.now_ms),
        ("expires_ms", event.expires_ms),
        ("ends_ms", event.ends_ms),
        ("lease_ttl_ms", event.lease_ttl_ms),
        ("reservation_id", event.reservation_id),
        ("index", state.index),
        ("protected", event.protected),
        ("labels", names.acquire(text_of_nested(event.labels)) if event.labels else 0),
        ("again", names.acquire(text_of_nested(event.again)) if event.again.wait_ms else 0),
        ("wish", _wish_number(names, event.wish)),
        ("replaces", event.replaces),
    ):
        if value:  # New rows are zeroed.
            columns[column][row] = value
    return row


def _wish_number(names: Names, wish: Wish) -> int:
    """Return the string ID, or 0 for the default. The identity test is the common case."""
    if wish is NO_WISH or wish == NO_WISH:
        return 0
    return names.acquire(text_of_nested(wish))


def _fill_parts(state: State, row: int, parts: Sequence[Part], event: Granted | Resized) -> None:
    """Write an allocation's resources into zeroed columns."""
    columns = state.leases.table.columns
    for place, (kind, amount, supplier) in enumerate(parts):
        columns["kinds"][row, place] = kind
        columns["amounts"][row, place] = amount
        columns["suppliers"][row, place] = supplier
    columns["kind_count"][row] = len(parts)
    if event.devices:
        columns["devices"][row] = device_set(int(device) for device, _ in event.devices)
        columns["device_amount"][row] = event.devices[0][1]


def _quota_row(state: State, agent_type: str, reservation_id: int) -> int:
    """Return the quota to charge: the reservation's if there is one, else the agent type's."""
    if reservation_id:
        agent_type = state.reservations.by_id[reservation_id].made.agent_type
    return state.quotas.row(agent_type)


def _charge(state: State, row: int, parts: Sequence[Part], sign: int) -> None:
    """Charge (+1) or refund (-1) an allocation on its suppliers, GPUs and quotas.

    An allocation from a reservation moves capacity between held and used.
    """
    leases = state.leases
    reservation = state.reservations.by_id.get(leases.get(row, "reservation_id"))
    from_held = -sign if reservation is not None else 0
    quota = leases.get(row, "quota")
    rows: dict[int, None] = {}
    for kind, amount, supplier in parts:
        state.fleet.matrix.change(supplier, kind, used=sign * amount, held=from_held * amount)
        state.quotas.change(quota, kind, used=sign * amount, held=from_held * amount)
        rows[supplier] = None
        if reservation is not None:
            reservation.remaining[state.kinds.names[kind]] -= sign * amount
    _charge_devices(state, row, sign, reservation)
    state.quotas.count_allocation(quota, sign)
    if state.quotas.holders.active:
        charge_holder(state, row, sign)
    if state.budgets.by_row:
        quotas.used(state, quota)
    if state.delegations.by_id:
        quotas.charge_delegation(state, row, sign)
    forget_shares(state, quota)
    for supplier in rows:
        state.fleet.allocations[supplier] += sign
        if sign < 0:
            state.freed.rows[supplier] = None
    if state.profiles or state.promises.by_id:
        timeline.charged(state, row, rows, parts, sign)
    if sign < 0:
        state.freed.quotas.update(dict.fromkeys(state.quotas.chain(quota)))


def forget_shares(state: State, quota: int) -> None:
    """Drop the cached shares of a quota and its ancestors."""
    state.shares.forget(list(state.quotas.chain(quota)))


def _charge_devices(state: State, row: int, sign: int, reservation: Reservation | None) -> None:
    node, amount = state.leases.get(row, "node"), state.leases.get(row, "device_amount")
    for device in state.leases.devices(row):
        if reservation is None:
            state.fleet.change_device(node, device, used=sign * amount)
        else:
            state.fleet.change_device(node, device, used=sign * amount, held=-sign * amount)
            reservation.devices[device] -= sign * amount


def ended(state: State, event: Ended) -> None:
    """Free an allocation's resources and leave a tombstone."""
    row = state.leases.row(event.allocation_id)
    assert row >= 0, f"allocation {event.allocation_id} ended twice"
    if not state.leases.known_end_ms(row):
        state.hopeless.clear()
    order_changed(state)
    _charge(state, row, state.leases.parts(row), -1)
    if state.delegations.by_id:
        quotas.prune_delegation(state, row)
    labels = state.leases.get(row, "labels")
    if labels:
        state.labelled.remove(row, labels_of_text(state.names.text(labels)))
        state.names.release(labels)
    if state.leases.get(row, "again"):
        state.names.release(state.leases.get(row, "again"))
    wish = state.leases.get(row, "wish")
    if wish:
        state.names.release(wish)
    for column in ("agent", "agent_type", "workflow", "principal"):
        state.names.release(state.leases.get(row, column))
    state.leases.remove(row, event.reason, state.now_ms)


def resized(state: State, event: Resized) -> None:
    """Refund an allocation's old resources and charge the new ones."""
    leases = state.leases
    row = leases.row(event.allocation_id)
    if not leases.get(row, "ends_ms"):
        state.hopeless.clear()
    order_changed(state)
    _charge(state, row, leases.parts(row), -1)
    leases.unlink(row)
    leases.clear_parts(row)
    parts = _parts_of(state, event)
    _fill_parts(state, row, parts, event)
    leases.link(row, parts)
    _charge(state, row, parts, +1)


def renewed(state: State, event: Renewed) -> None:
    """Update the lease and end time, charging any extension to the allocation's delegation."""
    row = state.leases.row(event.allocation_id)
    if state.leases.get(row, "ends_ms") != event.ends_ms:
        for _, _, supplier in state.leases.parts(row):
            state.forget_profile(supplier)
    state.leases.set(row, "expires_ms", event.expires_ms)
    longer = state.leases.get(row, "ends_ms") != event.ends_ms and bool(state.delegations.by_id)
    if longer:
        quotas.charge_delegation(state, row, -1)
    state.leases.set(row, "ends_ms", event.ends_ms)
    if longer:
        quotas.charge_delegation(state, row, +1)
    state.leases.watch(row)


def leader_took(state: State, event: LeaderTook) -> None:
    """Extend leases, sessions and keys by the outage. No lease outlasts its allocation."""
    if event.gap_ms >= GAP_MS_MIN:
        state.sessions.give_back(event.gap_ms, state.now_ms)
    if not event.gap_ms:
        return
    rows, columns = state.leases.live_rows(), state.leases.table.columns
    rows = rows[columns["expires_ms"][rows] > 0]
    state.leases.table.keep(rows)
    later, ends = columns["expires_ms"][rows] + event.gap_ms, columns["ends_ms"][rows]
    columns["expires_ms"][rows] = np.where(ends > 0, np.minimum(later, ends), later)
    state.leases.due.note_all(rows)
