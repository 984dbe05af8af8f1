"""Place a reservation on rows that are free throughout its window.

`window_capacity` reduces the window to each row's minimum free capacity. Whatever fits in that
minimum fits at every moment of the window, so `place_reservation` can use the ordinary filters and
best fit, without looking ahead. `charged_at` and `agent_usage_of` give the matching quota usage.
"""

from collections.abc import Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import BEST_FIT, Reserve
from raftalloc.core.model.events import CORDONED, ReservationDefined, ReservationMade
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC, PlacementSpec
from raftalloc.core.placement.demand import Demand, compile_demand
from raftalloc.core.placement.devices import choose_by_policy
from raftalloc.core.placement.filters import feasible_nodes, matching_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import choose_node
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.providers import constraints_select_providers
from raftalloc.core.placement.timeline import min_free_during, release_times
from raftalloc.core.quota.model_usage import charged_columns
from raftalloc.core.state.fleet.matrix import weighted_score
from raftalloc.core.state.reservations.bookings import NO_QUOTA, BookingColumns
from raftalloc.core.state.root import State


def compile_reserved(
    state: State, request: Reserve | ReservationMade | ReservationDefined, resources: Vector
) -> Demand | str:
    """Compile some of a reservation's resources, or return the name of an unknown kind."""
    spec = PlacementSpec(request.pool) if request.pool else NO_PLACEMENT_SPEC
    if request.constraints and constraints_select_providers(state, [request.demand]):
        spec = PlacementSpec(request.pool, constrains_providers=True)
    return compile_demand(
        state,
        resources,
        request.gpu_models,
        request.constraints,
        BEST_FIT,
        spec,
        admitted=state.admitted_pools(request.agent_type),
    )


def window_capacity(
    state: State,
    start_ms: int,
    end_ms: int,
    *,
    moving_id: int = 0,
    ended: Column | None = None,
    expected: BookingColumns | None = None,
) -> FreeCapacity:
    """Return a copy of the capacity that is free throughout a window.

    `moving_id` is the reservation being relocated (0 for none), whose current booking is ignored. So
    are the allocation rows in `ended`. `expected` holds bookings that do not exist yet but count as
    made: the later occurrences of recurring reservations that take precedence.
    """
    capacity = FreeCapacity(state)
    capacity.free, capacity.device_free = min_free_during(
        state, start_ms, end_ms, moving_id=moving_id, ended=ended, expected=expected
    )
    _credit_draws_left_behind(state, capacity, moving_id)
    capacity.score = weighted_score(capacity.free, capacity.weights)
    return capacity


def place_reservation(
    state: State,
    capacity: FreeCapacity,
    demand: Demand,
    taken: Sequence[int] = (),
    eligible: Mask | None = None,
) -> Placement | None:
    """Find the best fit in a `window_capacity`, avoiding the node rows in `taken`.

    `eligible` replaces the usual mask of ready nodes that match the demand.
    """
    suppliers = reserve_providers(state, capacity, demand)
    if suppliers is None:
        return None
    if not demand.node_parts:
        return Placement(node=-1, suppliers=suppliers, devices=())
    candidates = feasible_nodes(state, capacity, demand, eligible)
    candidates[list(taken)] = False
    row = choose_node(state, capacity, demand, candidates)
    if row < 0:
        return None
    suppliers.update((column, row) for column, _ in demand.node_parts)
    if not demand.gpu:
        return Placement(row, suppliers, ())
    models = state.fleet.model_mask(*demand.cards)[row]
    devices = choose_by_policy(state, demand, capacity.device_free[row], models)
    assert devices is not None, "a feasible node lacks the requested devices"
    return Placement(row, suppliers, devices)


def cordoned_nodes(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask of the nodes that would be eligible but for a cordon."""
    fleet = state.fleet
    mask = matching_nodes(state, demand) & ~fleet.is_ready
    for row in work.counted(np.flatnonzero(mask).tolist(), 1):
        mask[row] = fleet.states[row] == CORDONED and not fleet.is_lost(row)
    return mask


def returning_nodes(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask of the nodes that will be eligible once their maintenance ends."""
    mask = cordoned_nodes(state, demand)
    for row in work.counted(np.flatnonzero(mask).tolist(), 1):
        mask[row] = state.fleet.returns_ms(row) > 0
    return mask


def suits_whole(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask of the rows that can be reserved whole.

    All GPUs of a node must match, and none may be cordoned. If the demand names models, it must have some.
    """
    fleet = state.fleet
    # A row without any capacity has nothing to reserve.
    mask: Mask = fleet.matrix.capacity.max(axis=1, initial=0) > 0
    if any(demand.cards) or fleet.card_cordons:
        matching = fleet.model_mask(*demand.cards)
        installed = fleet.installed_mask(())  # No models means any model.
        mask &= (matching == installed).all(axis=1)
        if demand.models:
            mask &= matching.any(axis=1)
    return mask


def reserve_providers(
    state: State, capacity: FreeCapacity, demand: Demand
) -> dict[int, int] | None:
    """Return the tightest provider row for each cluster-wide kind, or None if some kind fits on none."""
    suppliers: dict[int, int] = {}
    for column, amount in demand.provider_parts:
        free = capacity.free[:, column]
        rows = [row for row in ready_providers(state, demand, column) if free[row] >= amount]
        if not rows:
            return None
        suppliers[column] = min(rows, key=free.item)
    return suppliers


def placement_ids(
    state: State, demand: Vector, placement: Placement
) -> tuple[str, tuple[str, ...], Vector]:
    """Convert a placement to the node, supplier and device IDs used in events.

    A kind that has no supplier yet gets an empty ID.
    """
    node_id = state.fleet.ids[placement.node] if placement.node >= 0 else ""
    rows = [placement.suppliers.get(state.kinds.column(kind), -1) for kind, _ in demand]
    suppliers = tuple(state.fleet.ids_for_rows(rows))
    devices = tuple((str(device), amount) for device, amount in placement.devices)
    return node_id, suppliers, devices


def _credit_draws_left_behind(state: State, capacity: FreeCapacity, reservation_id: int) -> None:
    """Count a moving reservation's draws that still run on its former suppliers as free capacity.

    If the reservation moves back there, it covers those draws again instead of competing with them.
    """
    allocations = state.allocations
    for row in work.counted(allocations.by_reservation.get(reservation_id, ()), 10):
        reservation = state.reservations.by_id[reservation_id]
        node = allocations.get(row, "node")
        for kind, amount, supplier in state.supplied_parts(row):
            name = state.kinds.names[kind]
            # Only a reserved kind that runs on another supplier than the reservation's was left behind.
            if name in reservation.held and state.fleet.ids[supplier] != reservation.supplier(name):
                capacity.free[supplier, kind] += amount
        for device in allocations.devices(row):
            if not reservation.has_device(state.fleet.ids[node], device):
                capacity.device_free[node, device] += allocations.get(row, "device_amount")


def charged_at(
    state: State, quota: int, column: int, at_ms: int, ended: Column | None = None
) -> int:
    """Return how much of a quota's current charge for a kind remains at `at_ms`.

    The charge covers the allocations and open reservations of its subtree. Reservations that open
    later are not added. The allocation rows in `ended` count as gone.
    """
    allocations = state.allocations
    booked = state.reservations.bookings.columns
    work.spend(100 + allocations.table.high_water // 10)
    # Ignore preemption deadlines (`victims=False`), because a preemption can still be cancelled.
    is_gone = release_times(state, slice(allocations.table.high_water), victims=False) <= at_ms
    if ended is not None:
        is_gone[ended] = True
    # Total by quota what is freed by then: ended allocations, and open reservations that close.
    freed = np.zeros(len(state.quotas.parents), np.int64)
    # A migration is charged once, to its original. `charged_rows` drops the replacement.
    gone_rows = state.charged_rows(np.flatnonzero(is_gone))
    rows, kinds, amounts = charged_columns(state, gone_rows)
    amounts_of_kind = np.where(kinds == column, amounts, 0)
    np.add.at(freed, allocations.table.columns["quota"][rows], amounts_of_kind)
    # `booked` has one entry per reservation and resource. `slot` is the kind column, and an open
    # reservation's start is stored as 0.
    is_open = booked.start_ms == 0
    closed = is_open & (booked.end_ms <= at_ms) & (booked.slot == column)
    closed &= booked.quota != NO_QUOTA
    np.add.at(freed, booked.quota[closed], booked.amount[closed])
    inside = [row for row in np.flatnonzero(freed).tolist() if state.quotas.in_subtree(row, quota)]
    return state.quotas.charged(quota, column) - int(freed[inside].sum())


def agent_usage_of(state: State, agent_id: str, agent_type: str, column: int, rows: Column) -> int:
    """Return one agent's usage of a kind among some allocation rows, counting a migration once."""
    columns = state.allocations.table.columns
    work.spend(30 + len(rows) // 20)
    is_own = columns["agent"][rows] == state.strings.find(agent_id)
    is_own &= columns["quota"][rows] == state.quotas.row(agent_type)
    rows = rows[is_own]
    _, kinds, amounts = charged_columns(state, state.charged_rows(rows))
    return int(amounts[kinds == column].sum())
