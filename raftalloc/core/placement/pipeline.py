"""Place one member: choose providers, then filter, score and select a node.

1. `filters` keeps the nodes on which the member fits now.
2. `choose_node` prefers the fewest violations of soft rules, then the requester's dedicated pools, then
   nodes without GPUs (see `avoids_gpu_nodes`), then (with the rule `fixed_nodes_first`) fixed nodes over
   those that the autoscaler added, and then the lowest cost from `scorers`.
3. `lookahead` checks that node against reservations and planned starts. If it fails, the node is
   dropped and step 2 repeats.

So the selected rows have capacity for the member's whole duration. For the default policy,
`best_fit` does steps 1 and 2 in one compiled loop.

If nodes report GPUs in use without an allocation, the search first runs without those GPUs.

Dedicated providers come first too. Then `worst_fit` and `spread` choose the one with the most free
capacity, `first_fit` the first, and other policies the one with the least.
"""

from collections.abc import Sequence

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.commands import FIRST_FIT, SPREAD, WORST_FIT
from raftalloc.core.placement.best_fit import avoids_gpu_nodes, best_fit_node, gpu_nodes
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import Devices
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.lookahead import (
    exclude_booked,
    exclude_planned,
    fit_for_duration,
    free_until,
)
from raftalloc.core.placement.pools import prefers_dedicated, shared_rows, usable_providers
from raftalloc.core.placement.scorers import cheapest_row, score_nodes
from raftalloc.core.placement.topology import count_soft_violations
from raftalloc.core.state.root import State

__all__ = ["choose_node", "fit_for_duration", "free_until", "place"]

_FAILURES_BEFORE_EXCLUSION = 8
"""The number of nodes that must fail the exact check before `exclude_planned` pays off."""


def place(
    state: State,
    capacity: FreeCapacity,
    demand: Demand,
    end_ms: int,
    allowed_nodes: Mask | None = None,
) -> Placement | None:
    """Place a member that runs until `end_ms` (0 for no end), or return None.

    `allowed_nodes` is an optional `(rows,)` mask that restricts the search.
    """
    if demand.gpu and state.fleet.load_reports.busy_devices:
        idle = capacity.without_devices(state.fleet.load_reports.busy_devices)
        if placement := _place_on(state, idle, demand, end_ms, allowed_nodes):
            return placement
    return _place_on(state, capacity, demand, end_ms, allowed_nodes)


def _place_on(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, allowed_nodes: Mask | None
) -> Placement | None:
    suppliers: dict[int, int] = {}
    for column, amount in demand.provider_parts:
        row = choose_provider(state, capacity, demand, column, amount, end_ms)
        if row < 0:
            return None
        suppliers[column] = row
    if not demand.node_parts:
        return Placement(node=-1, suppliers=suppliers, devices=())
    # The compiled search needs no masks, and its choice rarely fails the exact check. It returns -1
    # if no node fits, and None if it does not support the demand.
    node = None
    devices = None
    if allowed_nodes is None:
        node = best_fit_node(state, capacity, demand, end_ms)
    if node == -1:
        return None
    if node is not None:
        devices = fit_for_duration(state, capacity, node, demand, end_ms)
    # Search in full if there was no compiled search, or its node failed the exact check.
    if node is None or devices is None:
        node, devices = _search_masks(state, capacity, demand, end_ms, allowed_nodes)
        if node < 0:
            return None
    for column, _ in demand.node_parts:
        suppliers[column] = node
    return Placement(node, suppliers, devices)


def _search_masks(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int, allowed_nodes: Mask | None
) -> tuple[int, Devices]:
    """Search under any policy. Return the best node that lasts until `end_ms`, or -1, and its devices."""
    mask = feasible_nodes(state, capacity, demand)
    if allowed_nodes is not None:
        mask &= allowed_nodes
    if state.reservations.any_upcoming():
        exclude_booked(state, capacity, demand, end_ms, mask)
    failures = 0
    while True:
        row = choose_node(state, capacity, demand, mask)
        if row < 0:
            return -1, ()
        devices = fit_for_duration(state, capacity, row, demand, end_ms)
        if devices is not None:
            return row, devices
        mask[row] = False
        failures += 1
        # Repeated failures suggest a large planned start. Drop the nodes that it needs all at once.
        if failures == _FAILURES_BEFORE_EXCLUSION:
            exclude_planned(state, capacity, demand, end_ms, mask)


def choose_node(state: State, capacity: FreeCapacity, demand: Demand, mask: Mask) -> int:
    """Return the best row in `mask`, or -1. Ties go to the earliest registered."""
    rows = mask.nonzero()[0]
    if not len(rows):
        return -1
    violations = count_soft_violations(state, capacity, demand, rows)
    if violations is not None:
        rows = rows[violations == violations.min()]
    if prefers_dedicated(state, demand) and not (is_shared := shared_rows(state)[rows]).all():
        rows = rows[~is_shared]
    if avoids_gpu_nodes(state, demand) and not (has_gpus := gpu_nodes(state)[rows]).all():
        rows = rows[~has_gpus]
    # `managed` holds the nodes that the autoscaler has ordered.
    if state.pools.managed and state.rules.fixed_nodes_first:
        is_elastic = state.fleet.is_elastic[rows]
        if not is_elastic.all():  # Prefer fixed nodes, so that elastic pools can shrink.
            rows = rows[~is_elastic]
    return cheapest_row(state, rows, score_nodes(state, capacity, demand, rows))


def choose_provider(
    state: State, capacity: FreeCapacity, demand: Demand, column: int, amount: int, end_ms: int
) -> int:
    """Return the provider row for a kind, or -1. Providers are few, so a loop suffices."""
    work.spend()
    rows = usable_providers(state, demand, column)
    if prefers_dedicated(state, demand):
        dedicated = [row for row in rows if not shared_rows(state)[row]]
        if (
            best := _best_provider(state, capacity, demand, dedicated, column, amount, end_ms)
        ) >= 0:
            return best
    return _best_provider(state, capacity, demand, rows, column, amount, end_ms)


def _best_provider(
    state: State,
    capacity: FreeCapacity,
    demand: Demand,
    rows: Sequence[int],
    column: int,
    amount: int,
    end_ms: int,
) -> int:
    best = -1
    best_free = 0
    policy = demand.policy
    for row in rows:
        if not state.fleet.is_ready[row] or capacity.free[row, column] < amount:
            continue
        # Judge a provider by the least that it has free during the run, not by what is free now.
        free_by_kind, _ = free_until(state, capacity, row, end_ms)
        free = int(free_by_kind[column])
        if free < amount:
            continue
        better = free > best_free if policy in (WORST_FIT, SPREAD) else free < best_free
        if best < 0 or (policy != FIRST_FIT and better):
            best = row
            best_free = free
    return best
