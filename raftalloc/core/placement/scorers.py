"""Score feasible nodes. The lowest cost wins, and ties go to the earliest registered.

Costs are exact int64 values, so all replicas agree.

    best_fit     free capacity before placement, weighted by kind; prefers full nodes
    worst_fit    the reverse, counting measured load above the granted amount as used
    first_fit    constant
    spread       highest utilization of any kind after placement, granted or measured
    balanced     mean deviation of utilization across the node's kinds
    fgd          added GPU fragmentation, in 100 steps (Weng et al., USENIX ATC'23)
    least_waste  added GPU fragmentation plus added stranded capacity

When a placement spec combines scorers, each is normalized to 0..2^20 over the feasible nodes and
then weighted.

Measured load is what a node reports, as opposed to the amounts granted on it. `fragmentation` and
`stranding` define those two kinds of waste.
"""

from collections.abc import Callable, Iterator
from functools import reduce

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import (
    BALANCED,
    BEST_FIT,
    FGD,
    FIRST_FIT,
    LEAST_WASTE,
    SPREAD,
    WORST_FIT,
)
from raftalloc.core.model.quantities import GPU, NODE
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.fragmentation import FREQUENCY_BITS, LEVEL_BITS, fragmentation_delta
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.stranding import SHARE_BITS, stranding_delta
from raftalloc.core.state.root import State

Scorer = Callable[[State, FreeCapacity, Demand, Column], Column]
"""Maps `(state, capacity, demand, rows)` to a cost per row. Lower is better."""

UNIT_BITS = 20
"""Fixed-point precision of utilizations and normalized costs."""
_LARGE = 1 << 41
_LARGE_SHIFT = 9
"""Amounts of at least `_LARGE` drop this many low bits before scaling, to avoid overflow."""
_GAIN_BITS = 10
"""Fixed-point precision of the fragmentation gains in `_SIGMOID`."""

STRANDING_WEIGHT = 3
"""Weight of stranding relative to fragmentation in `least_waste`."""
_GRAINS_PER_NODE = 128
"""Resolution of `least_waste`, in steps per average node. Finer differences are noise and fill
nodes unevenly.
"""

# FGD scores a node as 100 * sigmoid(gain / 1000), where the gain is the fragmentation that a member
# removes. A table of thresholds gives that score without floats.
# Gains (in 2^-10 thousandths of a device) at which 100 * sigmoid(gain / 1000) reaches 51, 52, ...
# 99. The thresholds below 50 are symmetric.
_SIGMOID = (
    40966, 81964, 123028, 164191, 205487, 246950, 288616, 330520, 372701, 415197, 458048, 501298, 544991, 589173,
    633897, 679214, 725182, 771863, 819323, 867634, 916874, 967129, 1018494, 1071072, 1124979, 1180344, 1237311,
    1296043, 1356724, 1419566, 1484811, 1552740, 1623683, 1698026, 1776232, 1858857, 1946582, 2040249, 2140919,
    2249958, 2369163, 2500964, 2648770, 2817573, 3015106, 3254328, 3559526, 3985224, 4705403,
)  # fmt: skip
_STEPS = np.array([*(-gain for gain in reversed(_SIGMOID)), 0, *_SIGMOID], np.int64)
"""All 99 thresholds, ascending. The score is the number of them that a gain reaches: 50 for no gain."""


def score_nodes(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    """Return each node's cost under the demand's scorers, shape `(rows,)`."""
    work.spend(20 + len(rows) // 32)
    scorers = demand.scorers
    if len(scorers) == 1:
        policy, _ = scorers[0]
        return SCORERS[policy](state, capacity, demand, rows)
    cost = np.zeros(len(rows), np.int64)
    for policy, weight in scorers:
        cost += weight * _normalize(SCORERS[policy](state, capacity, demand, rows))
    return cost


def cheapest_row(state: State, rows: Column, cost: Column) -> int:
    """Return the cheapest of the non-empty `rows`; the earliest registered wins a tie."""
    best = rows[cost == cost[cost.argmin()]]
    if len(best) == 1:
        return int(best[0])
    return int(best[state.fleet.serial[best].argmin()])


def _normalize(cost: Column) -> Column:
    """Rescale costs to the range 0..2^20."""
    offset: Column = cost - cost.min()
    maximum = int(offset.max())
    if not maximum:
        return offset
    # Costs are below 2^62. Reduce them to 42 bits so that scaling cannot overflow.
    shift = max(0, maximum.bit_length() - 42)
    normalized: Column = ((offset >> shift) << UNIT_BITS) // (maximum >> shift)
    return normalized


def _best_fit(_state: State, capacity: FreeCapacity, _demand: Demand, rows: Column) -> Column:
    return capacity.score.take(rows)


def _worst_fit(state: State, capacity: FreeCapacity, _demand: Demand, rows: Column) -> Column:
    score = capacity.score.take(rows)
    load_reports = state.fleet.load_reports
    for column in load_reports.columns:
        free = capacity.free[:, column].take(rows)
        # Load above the granted amount uses up capacity that the score counts as free.
        excess = load_reports.excess(capacity.free.shape)[:, column].take(rows)
        idle = np.maximum(free - excess, 0)
        free_but_busy = np.maximum(free, 0) - idle
        score -= free_but_busy * capacity.weights[column]
    return -score


def _first_fit(_state: State, _capacity: FreeCapacity, _demand: Demand, rows: Column) -> Column:
    return np.zeros(len(rows), np.int64)


def _spread(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    utilizations = _utilization_after(state, capacity, demand, rows, measured=True)
    return reduce(np.maximum, (share for share, _ in utilizations))


def _balanced(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    utilizations = list(_utilization_after(state, capacity, demand, rows))
    kind_count = reduce(np.add, (has_kind.astype(np.int64) for _, has_kind in utilizations))
    total = reduce(np.add, (share for share, _ in utilizations))
    # For n kinds, the mean of |share - total / n| is sum(|share * n - total|) / n^2, which stays in
    # integers. Utilizations of 20% and 60% give 20%.
    deviations = reduce(
        np.add, (np.abs(share * kind_count - total) * has_kind for share, has_kind in utilizations)
    )
    # The shift keeps ten bits of the quotient's fraction.
    cost: Column = (deviations << 10) // (kind_count * kind_count)
    return cost


def _fgd(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    delta, _ = fragmentation_delta(state, capacity, demand, rows)
    # `delta` is the fragmentation that the member adds, so its negation is the amount removed.
    gain = -delta >> (FREQUENCY_BITS - _GAIN_BITS)
    score = np.searchsorted(_STEPS, gain, side="right").astype(np.int64)
    return -score  # FGD prefers the highest score, 0 to 99, but the lowest cost wins here.


def _least_waste(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    """Rank by the waste that a member adds, in coarse steps, and then by the fullest GPU."""
    # `level` is the free units on the device that a fractional GPU would take, and otherwise 0.
    delta, level = fragmentation_delta(state, capacity, demand, rows)
    # Convert to stranding's unit, a share of the fleet times 2^40. Weights are 2^48 / fleet capacity,
    # hence the 8. The 20 frequency bits of `delta` are dropped in two steps, to stay within int64.
    weight = int(capacity.weights[state.kinds.column(GPU)]) >> 8
    fragmented = ((delta >> 10) * weight) >> (FREQUENCY_BITS - 10)
    wasted = fragmented + STRANDING_WEIGHT * stranding_delta(state, capacity, demand, rows)
    # A grain is 1/128 of the average node, in the same unit. Waste is rounded down to whole grains.
    fleet_grains = _GRAINS_PER_NODE * max(1, state.fleet.node_count)
    grain = max(1, (1 << SHARE_BITS) // fleet_grains)
    # The level sits in the low bits, so it only breaks ties.
    scores: Column = ((wasted // grain) << LEVEL_BITS) + level
    return scores


def _utilization_after(
    state: State, capacity: FreeCapacity, demand: Demand, rows: Column, *, measured: bool = False
) -> Iterator[tuple[Column, Mask]]:
    """Yield, per kind, utilization after placement and a mask of nodes that have the kind.

    Both are `(rows,)`, and utilization is a 20-bit fraction. `measured` adds load above the granted
    amount, up to twice the capacity. Iterating by kind suits the column-major matrix.
    """
    requested = dict(demand.node_parts)
    fleet = state.fleet
    measured_columns = fleet.load_reports.columns if measured else ()
    for column, kind in enumerate(state.kinds.names):
        # Skip kinds that no node offers.
        if not fleet.totals[column] or state.kinds.scope(kind) != NODE:
            continue
        node_total = fleet.matrix.capacity[:, column].take(rows)
        has_kind = node_total > 0
        used = node_total - capacity.free[:, column].take(rows) + requested.get(column, 0)
        if column in measured_columns:
            used += fleet.load_reports.excess(capacity.free.shape)[:, column].take(rows)
        if fleet.totals[column] >= _LARGE:
            large = node_total >= _LARGE
            used = np.where(large, used >> _LARGE_SHIFT, used)
            node_total = np.where(large, node_total >> _LARGE_SHIFT, node_total)
        # Measured load may exceed 100%, so that overloaded nodes still differ from full ones.
        maximum = node_total << 1 if measured else node_total
        utilization = (np.minimum(used, maximum) << UNIT_BITS) // np.maximum(node_total, 1)
        yield utilization, has_kind


SCORERS: dict[int, Scorer] = {
    BEST_FIT: _best_fit,
    FIRST_FIT: _first_fit,
    WORST_FIT: _worst_fit,
    BALANCED: _balanced,
    FGD: _fgd,
    SPREAD: _spread,
    LEAST_WASTE: _least_waste,
}
