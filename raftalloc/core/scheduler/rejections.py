"""Build quota and capacity rejections that identify the shortage and its size.

The rejection's field names the cause. `model.rejections` formats the message.

A `Rejection` is (code, field, subject, numbers). The numbers are named values for the message, capped
at `NUMBER_MAX` where they could overflow. Each function tests the possible causes in turn, and reports
the first that applies.
"""

from bisect import bisect_left
from dataclasses import replace

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model import rejections
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.placement.card_sizes import matching_sizes
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes, matching_nodes, max_members_when_empty
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import members_per_node, place_gang
from raftalloc.core.placement.pools import (
    matching_templates,
    pool_nodes,
    ready_providers,
    usable_providers,
)
from raftalloc.core.placement.pressure import throttling_applies
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.root import State


def quota_rejection(state: State, row: int, column: int, requested: int, used: int) -> Rejection:
    """Build `QUOTA_EXCEEDED`. `used` includes held amounts and the peak booked amount."""
    quotas = state.quotas
    kind = state.kinds.names[column]
    numbers = (
        (f"asked.{kind}", min(requested, NUMBER_MAX)),
        (f"limit.{kind}", int(quotas.limit[row, column])),
        (f"used.{kind}", used),
    )
    return Rejection(rejections.QUOTA_EXCEEDED, f"resources.{kind}", quotas.names[row], numbers)


def unsatisfiable_rejection(state: State, demand: Demand, members: int) -> Rejection:
    """Build `UNSATISFIABLE` for a demand that would not fit an empty fleet.

    The field gives the cause:

        pool            the requested pool has no nodes and cannot add any
        tolerations     taints exclude every node that matches the constraints
        resources.KIND  the largest node or provider is too small, or the largest card for GPU memory
        constraints     the nodes that are large enough fail the constraints
        provider        the providers that the request chose are too small, or there are none
        gpu_models      no node has enough matching devices
        count           one member fits, but not the gang
        resources       no single node has every kind

    The code is `POOL_DEDICATED` instead if the demand would fit in another tenant's pool.
    """
    fleet = state.fleet
    if pool := _dedicated_pool_in_the_way(state, demand, members):
        return Rejection(rejections.POOL_DEDICATED, "pool", pool)
    matching = np.flatnonzero(matching_nodes(state, demand))
    templates = matching_templates(state, demand)
    if demand.node_parts and not len(matching) and not templates:
        rejection = _check_pool_and_taints(state, demand)
        if rejection is not None:
            return rejection
    for column, amount in demand.supplied_parts:
        on_node = (column, amount) in demand.node_parts
        rows = matching if on_node else np.array(usable_providers(state, demand, column), np.int64)
        largest = int(fleet.matrix.capacity[rows, column].max(initial=0))
        for template in templates:
            largest = max(largest, state.kinds.columns(template.capacity).get(column, 0))
        if largest >= amount:
            continue
        # If a node outside `matching` is large enough, blame the constraints instead of the size.
        node_totals = fleet.matrix.capacity[np.flatnonzero(fleet.is_node), column]
        if on_node and int(node_totals.max(initial=0)) >= amount:
            return constraint_rejection(
                state, column, amount, largest=largest, matching=len(matching) + len(templates)
            )
        kind = state.kinds.names[column]
        numbers = ((f"asked.{kind}", amount), (f"largest.{kind}", largest))
        is_chosen = demand.spec.providers or demand.spec.constrains_providers
        if is_chosen and not on_node and fleet.totals[column]:
            return Rejection(rejections.UNSATISFIABLE, "provider", kind, numbers)
        return Rejection(rejections.UNSATISFIABLE, f"resources.{kind}", kind, numbers)
    # Each kind fits somewhere. If a whole member fits too, the number of members is the cause.
    possible = max_members_when_empty(state, demand)
    if possible:
        gang = (("members", members), ("members_possible", min(possible, NUMBER_MAX)))
        return Rejection(rejections.UNSATISFIABLE, "count", "", gang)
    if demand.gpu and (mib := demand.spec.gpu_memory_mib):
        largest = max(matching_sizes(state, demand), default=-1)
        if 0 <= largest < mib:
            numbers = (("size.memory", mib), ("card.memory", largest))
            return Rejection(rejections.UNSATISFIABLE, "resources.gpu", "gpu", numbers)
    if demand.gpu:
        # The free units of each GPU on an idle fleet.
        empty = np.where(fleet.installed_mask(()), DEVICE_UNITS, 0)
        available = max_gpu_available(
            empty[matching], fleet.installed_mask(*demand.cards)[matching], demand.gpu
        )
        if available < demand.gpu and demand.size_constraints and not demand.models:
            column = state.kinds.column(GPU)
            nodes = len(matching) + len(templates)
            return constraint_rejection(
                state, column, demand.gpu, largest=available, matching=nodes
            )
        if available < demand.gpu:
            numbers = (("asked.gpu", demand.gpu), ("largest.gpu", available))
            return Rejection(rejections.UNSATISFIABLE, "gpu_models", "gpu", numbers)
    return Rejection(
        rejections.UNSATISFIABLE, "resources", "", (("nodes_matching", len(matching)),)
    )


def _dedicated_pool_in_the_way(state: State, demand: Demand, members: int) -> str:
    """Return a pool that is dedicated to others and that the demand names or needs, if any."""
    # `by_tenant` is empty unless some pool is dedicated.
    pools = state.pools.by_name.values() if state.pools.by_tenant else ()
    closed = [pool.name for pool in pools if pool.dedicated_to and pool.name not in demand.admitted]
    if demand.spec.pool in closed:
        return demand.spec.pool

    def fits_with(count: int) -> bool:
        admitted = tuple(sorted((*demand.admitted, *closed[:count])))
        return max_members_when_empty(state, replace(demand, admitted=admitted)) >= members

    # Open the closed pools one after another, and blame the one with which the demand first fits.
    needed = bisect_left(range(len(closed) + 1), x=True, lo=1, key=fits_with)
    return closed[needed - 1] if needed <= len(closed) else ""


def _check_pool_and_taints(state: State, demand: Demand) -> Rejection | None:
    """Return `UNSATISFIABLE` if the pool is empty or taints exclude every matching node."""
    fleet = state.fleet
    pool = demand.spec.pool
    candidates = fleet.is_node & fleet.constraint_mask(demand.constraints_and_pool)
    candidates &= fleet.access_mask(demand.admitted)
    numbers = (("nodes_matching", int(candidates.sum())),)
    can_grow = pool in state.pools.by_name and state.pools.by_name[pool].max_nodes > 0
    if pool and not can_grow and not pool_nodes(state, pool):
        return Rejection(rejections.UNSATISFIABLE, "pool", pool, numbers)
    # The caller found no matching node. These pass every test but the taints, so taints are the cause.
    if candidates.any():
        return Rejection(rejections.UNSATISFIABLE, "tolerations", "", numbers)
    return None


def constraint_rejection(
    state: State, column: int, amount: int, *, largest: int, matching: int
) -> Rejection:
    """Build `UNSATISFIABLE` for constraints that match no node of sufficient size.

    `matching` counts the nodes that they do match, and `largest` is the most that one has of the kind.
    """
    kind = state.kinds.names[column]
    numbers = (
        (f"asked.{kind}", amount),
        (f"largest.{kind}", largest),
        ("nodes_matching", matching),
    )
    return Rejection(rejections.UNSATISFIABLE, "constraints", kind, numbers)


def capacity_rejection(
    state: State, demand: Demand, members: int, allowed_nodes: Mask | None = None
) -> Rejection:
    """Build `NO_CAPACITY`, optionally restricted to the `(rows,)` mask `allowed_nodes`.

    The field gives the cause:

        resources.KIND  no node or provider has enough free
        gpu_models      too little is free on matching devices
        resources       each kind is free somewhere, but not all on one node
        count           the whole gang does not fit
        duration_ms     a single member fits now, but the capacity is needed before it would end

    The code is `NODE_THROTTLED` instead if throttled nodes have the missing capacity.
    """
    fleet = state.fleet
    ready = eligible_nodes(state, demand)
    if allowed_nodes is not None:
        ready = ready & allowed_nodes
    (nodes,) = ready.nonzero()
    counts = (("members", members), ("nodes_ready", len(nodes)))
    for column, amount in demand.supplied_parts:
        rows = nodes
        if (column, amount) in demand.provider_parts:
            rows = np.array(ready_providers(state, demand, column), np.int64)
        free = fleet.matrix.free[:, column].take(rows)
        if fleet.card_cordons:
            free = free - fleet.cordoned_amounts(rows, column)
        free_most = max(free.item(free.argmax()), 0) if len(free) else 0
        if free_most >= amount:
            continue
        kind = state.kinds.names[column]
        numbers = (
            (f"asked.{kind}", amount),
            (f"free_most.{kind}", free_most),
            # A row's free amount can be negative, which must not reduce the total.
            (f"free.{kind}", exact_sum(np.maximum(free, 0))),
        )
        return Rejection(rejections.NO_CAPACITY, f"resources.{kind}", kind, numbers + counts)
    if demand.gpu:
        models = fleet.model_mask(*demand.cards).take(nodes, axis=0)
        available = max_gpu_available(fleet.device_free.take(nodes, axis=0), models, demand.gpu)
        if available < demand.gpu:
            devices = (("asked.gpu", demand.gpu), ("free_most.gpu", available))
            if demand.spec.gpu_memory_mib and not demand.models:
                sized = (*devices, ("size.memory", demand.spec.gpu_memory_mib), *counts)
                return Rejection(rejections.NO_CAPACITY, "resources.gpu", "gpu", sized)
            if demand.size_constraints and not demand.models:
                free_units = np.maximum(fleet.device_free.take(nodes, axis=0), 0)[models]
                suitable = (*devices, ("free.gpu", exact_sum(free_units)), *counts)
                return Rejection(rejections.NO_CAPACITY, "resources.gpu", "gpu", suitable)
            return Rejection(rejections.NO_CAPACITY, "gpu_models", "gpu", devices + counts)
    throttled = find_throttled_node(state, demand, members, allowed_nodes)
    if throttled >= 0:
        return throttled_rejection(state, throttled)
    # Count the nodes that fit one member or, for a demand without node kinds, the ready providers.
    feasible_count = int(fleet.is_ready[list(fleet.providers())].sum())
    if demand.node_parts:
        feasible_count = int((feasible_nodes(state, FreeCapacity(state), demand) & ready).sum())
    if not feasible_count:
        field = "resources"
    elif members > 1:
        field = "count"
    else:
        field = "duration_ms"
    return Rejection(rejections.NO_CAPACITY, field, "", (*counts, ("nodes_able", feasible_count)))


def find_throttled_node(
    state: State, demand: Demand, members: int, allowed_nodes: Mask | None
) -> int:
    """Return the row of the oldest throttled node that fits a member of a blocked request.

    Return -1 if there is none, or if capacity would be short even without throttling.
    """
    if not throttling_applies(state, demand):
        return -1
    fleet = state.fleet
    capacity = FreeCapacity(state)
    capacity.planned_starts = None  # Ignore the capacity that is kept for pending requests.
    exempt = replace(demand, throttleable=False)
    feasible = feasible_nodes(state, capacity, exempt)
    rows = np.flatnonzero(feasible if allowed_nodes is None else feasible & allowed_nodes)
    throttled = rows[fleet.is_throttled[rows]]
    # An elastic gang can start with `gang_min` members. For other requests, that is 0.
    needed = min(demand.spec.gang_min or members, members)
    if not len(throttled) or members_per_node(state, capacity, demand, rows).sum() < needed:
        return -1
    # Counting is exact unless the members constrain each other or share providers.
    is_exact = not (
        demand.spec.gang_layout or demand.spec.has_topology_rules or demand.provider_parts
    )
    if (
        needed > 1
        and not is_exact
        and not place_gang(state, capacity, exempt, needed, min_members=needed, end_ms=0)
    ):
        return -1
    return int(throttled[fleet.serial[throttled].argmin()])


def throttled_rejection(state: State, row: int) -> Rejection:
    """Build `NODE_THROTTLED`. The field names the first threshold that the node exceeded."""
    kind, percent = state.fleet.throttled_by(row)[0]
    numbers = (("threshold", percent),)
    return Rejection(rejections.NODE_THROTTLED, f"{kind}_threshold", state.fleet.ids[row], numbers)


def max_gpu_available(free: Column, models: Mask, gpu: int) -> int:
    """Return the most GPU units on any node: on one device for a fraction, else whole ones.

    `free` and `models` have shape `(rows, devices)`.
    """
    if gpu < DEVICE_UNITS:
        return int(np.where(models, free, 0).max(initial=0))
    whole = np.sum((free == DEVICE_UNITS) & models, axis=1)
    return int(whole.max(initial=0)) * DEVICE_UNITS
