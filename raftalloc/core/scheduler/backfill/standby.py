"""Widen an overdue hold whose nodes are refilled by work that may pass it (the rule `standby_nodes`).

In a full fleet, a hold has the only free capacity. It attracts every request that could evict its owner, so its
node never empties, while the backlog behind the owner takes all that the other nodes free.

For each refilled node, the hold therefore keeps a *standby node* too. The refilled one stays held, and goes on
absorbing the passing work. Like planning, widening happens when a request is about to overtake the owner.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.scheduler.backfill.open_ended import lacks_duration
from raftalloc.core.scheduler.backfill.precedence import short_run_ms
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.order import overdue
from raftalloc.core.scheduler.order.classes import is_overdue
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

STANDBY_MAX = 2
"""Standby nodes of a request's first hold. The limit doubles with each hold that expires."""


def widen_holds(state: State, overtaker: Queued) -> Iterator[Promised]:
    """Add a standby node to each refilled hold that binds a request."""
    for plan in _holds_with_room(state):
        is_binding = ProtectedStarts(state, overtaker).includes_capacity(plan)
        if is_binding and _lacks_standby(state, plan) and (node_id := _choose_node(state, plan)):
            yield replace(
                plan.event,
                standby_nodes=(*plan.event.standby_nodes, node_id),
                standby_since_ms=(*plan.event.standby_since_ms, state.now_ms),
            )


def refilled_owners(state: State) -> Iterator[Queued]:
    """Yield the requests whose holds may be widened if they are overtaken at this instant."""
    for plan in _holds_with_room(state):
        if _lacks_standby(state, plan):
            yield state.queue.requests[plan.event.request_id].queued


def _holds_with_room(state: State) -> Iterator[PlannedStart]:
    """Yield the overdue holds on nodes that may get another standby node, oldest first."""
    if not (state.rules.standby_nodes and state.queue.allows_victims()):
        return
    for request_id, plan in work.counted(sorted(state.planned_starts.by_id.items()), 1):
        event = plan.event
        owner = state.queue.requests[request_id]
        if (
            plan.kind.yields_to_evictors
            and plan.keeps_capacity
            and event.nodes[0] in plan.amounts
            and not event.reservation_id  # A draw is tied to its reservation's nodes.
            and len(event.standby_nodes) < STANDBY_MAX << owner.expired_holds
            and is_overdue(state, owner)
        ):
            yield plan


def _lacks_standby(state: State, plan: PlannedStart) -> bool:
    """Return whether a hold has more refilled nodes than standby nodes."""
    event = plan.event
    held_since = dict.fromkeys(filter(None, event.nodes), event.start_ms)
    held_since.update(zip(event.standby_nodes, event.standby_since_ms, strict=True))
    refilled = sum(_is_refilled(state, plan, *held) for held in work.counted(held_since.items(), 5))
    return refilled > len(event.standby_nodes)


def _is_refilled(state: State, plan: PlannedStart, node_id: str, since_ms: int) -> bool:
    """Return whether the work that has passed a hold on a node leaves too little of it for the owner."""
    row = state.fleet.row(node_id)
    if row < 0:
        return False
    allocations = state.allocations
    left = state.fleet.matrix.capacity[row].tolist()
    for each in work.counted(allocations.supplier_index.rows(row), 2):
        granted_ms = allocations.get(each, "granted_ms")
        is_short = 0 < allocations.get(each, "ends_ms") <= granted_ms + short_run_ms(state)
        # Grants of this instant do not count, so that none in a batch changes the fast path's guard.
        if since_ms <= granted_ms < state.now_ms and not is_short:
            for column, amount, _ in allocations.parts(each):
                left[column] -= amount
    return any(left[state.kinds.column(kind)] < n for kind, n in plan.amounts[node_id].items())


def _choose_node(state: State, plan: PlannedStart) -> str | None:
    """Return the node that lacks least, among those without a plan that could be emptied."""
    fleet = state.fleet
    kept = plan.amounts[plan.event.nodes[0]]
    columns = [state.kinds.column(kind) for kind in kept]
    needed = np.array(list(kept.values()), np.int64)
    attainable = fleet.matrix.capacity.copy()
    _, kinds, amounts, suppliers, _ = state.allocations.all_parts(_lasting_rows(state, plan))
    np.subtract.at(attainable, (suppliers, kinds), amounts)
    is_suitable = _usable_nodes(state, plan) & (attainable[:, columns] >= needed).all(axis=1)
    rows = np.flatnonzero(is_suitable)
    percent_free = (100 * fleet.matrix.free[:, columns][rows] // needed).min(axis=1)
    ranked: list[int] = rows[np.argsort(-percent_free, kind="stable")].tolist()
    for row in work.counted(ranked, 1):
        if not state.planned_starts.on_supplier(fleet.ids[row]):
            return fleet.ids[row]
    return None


def _usable_nodes(state: State, plan: PlannedStart) -> Mask:
    """Select the nodes that could run the hold's first member."""
    demand = compile_pending(state, state.queue.requests[plan.event.request_id].queued)
    return overdue.usable_nodes(state, demand.roles[0][0] if demand.roles else demand)


def _lasting_rows(state: State, plan: PlannedStart) -> Column:
    """Return the allocations that end after a hold expires, or that have outlasted an earlier one."""
    owner = state.queue.requests[plan.event.request_id]
    rows = state.allocations.live_rows()
    work.spend(100 + len(rows) // 10)
    columns = state.allocations.table.columns
    is_long_running = columns["granted_ms"][rows] < owner.long_running_ms
    ends_late = columns["ends_ms"][rows] >= plan.event.expires_ms
    lasting: Column = rows[np.where(lacks_duration(state, rows), is_long_running, ends_late)]
    return lasting
