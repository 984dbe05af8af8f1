"""Find the running work that has overtaken a pending request.

A request's overtakers are the live allocations that started while it waited and use something that
it needs, except those that were ahead in its line. Reading this from the live allocations costs
nothing per grant, and needs no state.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.placement.pools import usable_providers
from raftalloc.core.scheduler.feasibility import (
    known_options,
    known_parts,
    quota_blocker,
    required_members,
)
from raftalloc.core.scheduler.order.overdue import usable_nodes
from raftalloc.core.scheduler.reservations.draws.fleet_parts import start_choices
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State


def started_later(state: State, pending: PendingRequest, rows: Column) -> Mask:
    """Select the allocation rows that were granted after a request was queued."""
    columns = state.allocations.table.columns
    # Within one log entry, only the request IDs tell the order.
    is_later: Mask = columns["index"][rows] > pending.index
    return is_later | (columns["request_id"][rows] > pending.queued.request_id)


def ahead_in_line(state: State, pending: PendingRequest, rows: Column) -> Mask:
    """Select the allocation rows of the request itself, and of earlier ones in its line."""
    queued = pending.queued
    columns = state.allocations.table.columns
    is_ahead: Mask = columns["request_id"][rows] <= queued.request_id
    is_ahead &= columns["priority"][rows] == queued.priority
    is_ahead &= columns["agent_type"][rows] == state.strings.find(queued.agent_type)
    return is_ahead


def overtakers(state: State, pending: PendingRequest) -> Column:
    """Return the allocation rows of a request's overtakers."""
    rows = state.allocations.live_rows()
    work.spend(30 + len(rows) // 20)
    rows = rows[started_later(state, pending, rows) & ~ahead_in_line(state, pending, rows)]
    if not len(rows):
        return rows
    columns = state.allocations.table.columns
    if pending.queued.reservation_id and not any(start_choices(state, pending.queued)):
        draws: Column = rows[columns["reservation_id"][rows] > 0]
        return _on_usable_suppliers(state, pending, draws)
    blocking = _blocking_quotas(state, pending)
    if not blocking:
        return _on_usable_suppliers(state, pending, rows)
    charged = columns["quota"][rows]
    rivals = [
        row
        for row in work.counted(np.unique(charged).tolist(), 2)
        if any(ancestor in blocking for ancestor in state.quotas.chain(row))
    ]
    under_quota: Column = rows[np.isin(charged, rivals)]
    return under_quota


def is_passed_over(state: State, pending: PendingRequest) -> bool:
    """Return whether a request has an overtaker, or a later reservation has booked what it needs."""
    if len(overtakers(state, pending)):
        return True
    if not state.reservations.by_id or pending.queued.reservation_id:
        return False
    is_wanted = _wanted(state, pending)
    return any(
        is_wanted[row, state.kinds.column(kind)]
        for reservation_id, booked in work.counted(state.reservations.by_id.items(), 1)
        if reservation_id > pending.queued.request_id
        for (kind, _), supplier in zip(booked.event.demand, booked.event.suppliers, strict=True)
        if (row := state.fleet.row(supplier)) >= 0
    )


def _blocking_quotas(state: State, pending: PendingRequest) -> list[int]:
    """Return the quota row that blocks each option of a request, or nothing if one has quota."""
    rows = []
    for option, demand in known_options(state, pending.queued):
        blocker = quota_blocker(state, option, demand, required_members(state, option))
        if blocker is None:
            return []
        rows.append(blocker.quota_row)
    return rows


def _on_usable_suppliers(state: State, pending: PendingRequest, rows: Column) -> Column:
    """Keep the allocations that hold something that a request wants."""
    owners, kinds, _, suppliers, _ = state.allocations.all_parts(rows)
    return np.unique(owners[_wanted(state, pending)[suppliers, kinds]])


def _wanted(state: State, pending: PendingRequest) -> Mask:
    """Return a `(rows, kinds)` mask of the requested kinds on the suppliers that a request can use."""
    is_wanted = np.zeros(state.fleet.matrix.free.shape, np.bool_)
    for _, demand in known_parts(state, pending.queued):
        if demand.node_parts:
            rows = np.flatnonzero(usable_nodes(state, demand))
            is_wanted[np.ix_(rows, demand.node_kinds)] = True
        for column, _ in demand.provider_parts:
            is_wanted[list(usable_providers(state, demand, column)), column] = True
    return is_wanted
