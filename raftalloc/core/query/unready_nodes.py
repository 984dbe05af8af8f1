"""Find the lost, cordoned and draining nodes and providers that keep a request from starting."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import ALL_NODES, Reserve
from raftalloc.core.model.events import CORDONED, DRAINING, MAINTENANCE, Queued
from raftalloc.core.model.fleet.node_layers import CORDON_ATTRIBUTE
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.core.model.records import Blocker
from raftalloc.core.model.rejections.messages import NODES_NAMED_MAX
from raftalloc.core.model.rejections.record import UnreadyNode
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes, node_filters
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import members_per_node
from raftalloc.core.placement.pools import usable_providers
from raftalloc.core.placement.reservations import compile_reserved, suits_whole, window_capacity
from raftalloc.core.scheduler.feasibility import end_time_ms, known_options
from raftalloc.core.scheduler.reservations.imposed_end import shortest_run
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State


def has_unready(state: State) -> bool:
    fleet = state.fleet
    return int(np.count_nonzero(fleet.is_ready)) < fleet.node_count + fleet.provider_count


def unready_for_request(state: State, queued: Queued) -> tuple[UnreadyNode, ...]:
    """Return the unready suppliers of the first of a request's options that needs any."""
    if queued.reservation_id or not has_unready(state):
        return ()
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    capacity = FreeCapacity(state)
    end_ms = end_time_ms(state, queued)
    if end_ms and state.reservations.any_upcoming():
        capacity = window_capacity(state, state.now_ms, end_ms)
    for _, demand in known_options(state, queued):
        for role, count in demand.by_role(members):
            if found := _find(state, capacity, role, count, per_node=count):
                return found
    return ()


def maintenance_blockers(state: State, queued: Queued, demand: Demand) -> list[Blocker]:
    """Name the first few upcoming maintenance windows that a request would run into."""
    fleet = state.fleet
    end_ms = end_time_ms(state, shortest_run(state, queued)) or FOREVER_MS
    blockers = []
    for node_id in work.counted(state.reservations.maintenance_suppliers(), 10):
        window = state.reservations.maintenance_on(node_id)[0]
        row = fleet.row(node_id)
        if not window.open and window.event.start_ms < end_ms and _could_serve(state, row, demand):
            times = f"{format_utc(window.event.start_ms)} to {format_utc(window.event.end_ms)}"
            message = f"{node_id} is out of service for maintenance from {times}"
            blockers.append(Blocker(MAINTENANCE, node_id, "", 1, 0, message=message))
    return blockers[:NODES_NAMED_MAX]


def _could_serve(state: State, row: int, demand: Demand) -> bool:
    if not state.fleet.is_node[row]:
        return any(
            row in usable_providers(state, demand, kind) for kind, _ in demand.provider_parts
        )
    is_matching = demand.node_parts and matching_nodes(state, demand)[row]
    return bool(is_matching and _members_when_idle(state, demand, np.array([row])).any())


def unready_for_reservation(state: State, command: Reserve) -> tuple[UnreadyNode, ...]:
    demand = compile_reserved(state, command, command.demand)
    if not isinstance(demand, Demand):
        return ()
    start_ms = max(command.start_ms, state.now_ms)
    end_ms = start_ms + command.duration_ms if command.duration_ms else FOREVER_MS
    nodes = 1 if command.nodes == ALL_NODES else command.nodes
    return _find(state, window_capacity(state, start_ms, end_ms), demand, nodes, per_node=1)


def _members_when_idle(state: State, demand: Demand, rows: Column) -> Column:
    """Leave out cordoned GPUs, which do not return with their node."""
    return demand.fit.members_when_empty(state.fleet, rows, in_service=True)


def _find(
    state: State, capacity: FreeCapacity, demand: Demand, members: int, *, per_node: int
) -> tuple[UnreadyNode, ...]:
    """Return the suppliers whose free capacity would suffice, else those needed even when idle."""
    fleet = state.fleet
    work.spend(200 + len(fleet.ids) // 8)
    for is_busy in (False, True):
        free = fleet.matrix.capacity if is_busy else capacity.free
        needed = []
        if demand.node_parts or not demand.parts:
            rows, counts = _count_on_nodes(state, None if is_busy else capacity, demand)
            needed.append(_needed_rows(state, rows, np.minimum(counts, per_node), members, demand))
        for column, amount in demand.provider_parts:
            rows = np.array(usable_providers(state, demand, column), np.int64)
            counts = np.clip(free[rows, column] // amount, 0, members)
            needed.append(_needed_rows(state, rows, counts, members))
        if None not in needed:
            found = dict.fromkeys(row for each in needed for row in each or ())
            return tuple(_describe(state, row, is_busy=is_busy) for row in work.counted(found, 2))
    return ()


def _count_on_nodes(
    state: State, capacity: FreeCapacity | None, demand: Demand
) -> tuple[Column, Column]:
    """Return the matching rows, and the members that fit on each in `capacity` or when idle."""
    mask = matching_nodes(state, demand)
    if not demand.parts:  # A reservation of whole nodes.
        mask &= suits_whole(state, demand)
        if capacity is not None:
            mask &= (capacity.free >= state.fleet.matrix.capacity).all(axis=1)
    if capacity is None:
        rows = np.flatnonzero(mask)
        return rows, _members_when_idle(state, demand, rows)
    for name, passes in node_filters(state, capacity, demand):
        if name != "state":
            mask &= passes
    rows = np.flatnonzero(mask)
    return rows, members_per_node(state, capacity, demand, rows)


def _needed_rows(
    state: State, rows: Column, counts: Column, members: int, demand: Demand | None = None
) -> list[int] | None:
    """Return the unready rows that make up a shortage, or None if they cannot.

    `counts` has the members that fit on each row. `demand` supplies a gang's layout.
    """
    fleet = state.fleet
    layout = demand.spec.gang_layout if demand else 0
    domains = fleet.domains(demand.spec.gang_key)[rows] if demand and layout else rows * 0
    is_useful = (counts > 0) & (domains >= 0)
    is_ready = fleet.is_ready[rows]
    for index in work.counted(np.flatnonzero(is_useful & ~is_ready).tolist(), 1):
        is_useful[index] = not state.pools.is_retired(fleet.ids[rows[index]])
    rows = rows[is_useful]
    counts = counts[is_useful]
    domains = domains[is_useful]
    is_ready = is_ready[is_useful]
    ready, total = np.zeros((2, int(domains.max(initial=0)) + 1), np.int64)
    np.add.at(ready, domains, counts * is_ready)
    np.add.at(total, domains, counts)
    helps = ~is_ready
    if layout == GANG_STRICT_PACK:
        now = ready.max()
        possible = total.max()
        helps &= total[domains] >= members
    elif layout == GANG_STRICT_SPREAD:
        now = (ready > 0).sum()
        possible = (total > 0).sum()
        helps &= ready[domains] == 0
    else:
        now = ready.sum()
        possible = total.sum()
    if possible < members:
        return None
    return sorted(rows[helps].tolist(), key=fleet.serials.__getitem__) if now < members else []


def _describe(state: State, row: int, *, is_busy: bool) -> UnreadyNode:
    fleet = state.fleet
    cordon = {CORDONED: "cordoned", DRAINING: "draining"}.get(fleet.states[row], "")
    if returns_ms := fleet.returns_ms(row):
        return UnreadyNode(fleet.ids[row], f"under maintenance until {format_utc(returns_ms)}")
    if cordon and (reason := fleet.attributes(row).get(CORDON_ATTRIBUTE)):
        cordon = f"{reason} in Kubernetes"
    condition = " and ".join(filter(None, (cordon, "lost" if fleet.is_lost(row) else "")))
    return UnreadyNode(fleet.ids[row], condition, is_busy)
