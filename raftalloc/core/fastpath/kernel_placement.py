"""The kernel's choice of a node, GPUs and providers for one grant.

The code must stay within numba's subset of Python.
"""

from typing import Final

from raftalloc.core.fastpath.kernel_arrays import (
    FleetArrays,
    KernelInput,
    KernelOutput,
    PlannedNodes,
)
from raftalloc.core.fastpath.kernel_reservations import (
    limit_by_reservations,
    search_for_longest,
)
from raftalloc.core.state.fleet.node_index import NodeTree, first_fit, intern_demand
from raftalloc.core.state.fleet.node_search import (
    CLOSED,
    NodeDemand,
    find_best_node,
    fits_now,
    has_capacity,
    has_devices,
    pick_devices,
    ranks_before,
)
from raftalloc.core.state.reservations.bookings import FOREVER_MS


def try_place(
    grant: int,
    inputs: KernelInput,
    outputs: KernelOutput,
    now_ms: int,
    supply: FleetArrays,
    ranking: NodeTree,
    planned: PlannedNodes,
) -> bool:
    """Choose the suppliers, GPUs and end. Return False if none fits or a plan may conflict."""
    start = inputs.starts[grant]
    end = inputs.starts[grant + 1]
    number = inputs.filters[grant]
    needs_node = False
    gpu = 0
    for p in range(start, end):
        if supply.nodes.on_node[inputs.kinds[p]]:
            needs_node = True
            gpu = inputs.amounts[p] if inputs.kinds[p] == supply.gpu_kind else gpu
            continue
        outputs.suppliers[p] = best_provider(inputs.kinds[p], inputs.amounts[p], number, supply)
        if outputs.suppliers[p] < 0:
            return False
    outputs.nodes[grant], outputs.devices[grant], duration_ms = -1, 0, inputs.duration_ms[grant]
    outputs.ends_ms[grant] = now_ms + duration_ms if duration_ms > 0 else 0
    if not needs_node:
        return True
    demand = NodeDemand(inputs.kinds[start:end], inputs.amounts[start:end], gpu, number)
    end_ms = now_ms + duration_ms if duration_ms > 0 else FOREVER_MS
    node, until_ms = choose_node(demand, end_ms, supply, ranking)
    if len(planned.nodes) > 0:
        node = consider_planned_nodes(node, demand, end_ms, planned.behind[grant], supply, planned)
    if node < 0:
        return False
    outputs.nodes[grant] = node
    if until_ms < end_ms:
        outputs.ends_ms[grant] = until_ms
    for p in range(start, end):
        if supply.nodes.on_node[inputs.kinds[p]]:
            outputs.suppliers[p] = node
    if gpu > 0:
        find_device_room(node, until_ms, supply, planned)
        excluded = supply.nodes.excluded[number, node]
        outputs.devices[grant] = pick_devices(supply.device_room, excluded, gpu)
    return True


def best_provider(kind: int, amount: int, number: int, supply: FleetArrays) -> int:
    """Return the provider with the least free capacity that suffices, or -1."""
    best = -1
    for row in supply.providers:
        available = supply.free[row, kind]
        if (
            available >= amount
            and not supply.nodes.excluded[number, row] >> kind & 1
            and (best < 0 or available < supply.free[best, kind])
        ):
            best = row
    return best


def choose_node(
    demand: NodeDemand, end_ms: int, supply: FleetArrays, ranking: NodeTree
) -> tuple[int, int]:
    """Return the best unplanned node that no reservation needs before `end_ms`, or -1, and the end.

    A grant without a duration that can run indefinitely nowhere gets the latest end that fits, as in
    `scheduler.reservations.imposed_end`.
    """
    least_ms = end_ms
    while True:
        if len(ranking.sizes) > 0:
            node, until_ms = search_index(demand, least_ms, end_ms, supply, ranking)
        else:
            node, until_ms = find_best_node(demand, least_ms, end_ms, supply.nodes, supply.spare)
        if node >= 0:
            return node, until_ms
        if least_ms < FOREVER_MS or supply.cutoff_ms == 0:
            return -1, end_ms
        least_ms = supply.cutoff_ms


def search_index(
    demand: NodeDemand, least_ms: int, end_ms: int, supply: FleetArrays, tree: NodeTree
) -> tuple[int, int]:
    """Do what `find_best_node` does in the node index, one tier of soft taints at a time."""
    best = -1
    best_ms = least_ms - 1
    for tier in range(supply.tier_counts[demand.filter]):
        entry = intern_demand(demand, tier, supply.nodes.on_node, tree.slots, tree.demand_cache)
        node = first_fit(entry, supply.nodes, tree)
        until_ms = end_ms
        if node >= 0 and len(supply.spare.counts) > 0:
            node, until_ms = search_for_longest(node, entry, best_ms + 1, end_ms, supply, tree)
        if node >= 0:
            best = node
            best_ms = until_ms
        if best_ms == end_ms:
            break
    return best, best_ms


def consider_planned_nodes(
    best: int,
    demand: NodeDemand,
    end_ms: int,
    is_behind: bool,
    supply: FleetArrays,
    planned: PlannedNodes,
) -> int:
    """Return the best node overall, given `best` among the nodes without planned starts.

    A node with plans qualifies if the grant ends before they start or fits alongside them. On a
    conflict, queue order decides: the node is skipped if the grant certainly ranks behind. Return
    -1 if that order is uncertain or no node fits.
    """
    nodes = supply.nodes
    tiers = supply.nodes.tiers[demand.filter]
    for candidate in range(len(planned.nodes)):
        row = planned.nodes[candidate]
        if (
            tiers[row] == CLOSED
            or (best >= 0 and ranks_before(best, row, tiers, nodes))
            or not fits_now(row, demand, nodes)
        ):
            continue
        fits_later = True
        is_bound = is_behind or planned.only_claims[candidate]
        for index in range(planned.first_start[candidate], planned.first_start[candidate + 1]):
            if planned.starts[index] < end_ms or planned.is_claim[index]:
                fits_later = fits_later and has_capacity(
                    index, demand, nodes.on_node, planned.spare
                )
        if fits_later and demand.gpu > 0:
            # Plans change the choice of GPUs only for a grant that they bind.
            is_reduced = find_device_room(row, end_ms, supply, planned)
            fits_later = (is_bound or not is_reduced) and has_devices(
                supply.device_room, nodes.excluded[demand.filter, row], demand.gpu
            )
        if fits_later:
            best = row
        elif not is_bound:
            return -1
    return best


def find_device_room(node: int, end_ms: int, supply: FleetArrays, planned: PlannedNodes) -> bool:
    """Set `device_room` to the least that each GPU has free before `end_ms`.

    Return whether that is less than now on some GPU of a node with planned starts.
    """
    room = supply.device_room
    free = supply.nodes.device_free[node]
    is_reduced = False
    for device in range(len(room)):
        room[device] = free[device]
    if len(supply.spare.counts) > 0:
        limit_by_reservations(room, node, end_ms, supply.spare)
    for candidate in range(len(planned.nodes)):
        if planned.nodes[candidate] != node:
            continue
        for index in range(planned.first_start[candidate], planned.first_start[candidate + 1]):
            if planned.starts[index] < end_ms or planned.is_claim[index]:
                for device in range(len(room)):
                    room[device] = min(room[device], planned.spare_devices[index, device])
                    is_reduced = is_reduced or room[device] < free[device]
    return is_reduced


COMPILED: Final = (
    try_place, best_provider, choose_node, search_index, consider_planned_nodes, find_device_room,
)  # fmt: skip
"""Functions compiled into the kernel."""
