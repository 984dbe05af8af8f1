"""Measure node capacity that is unusable because another resource runs out first.

The demand mix is the current fleet-wide ratio of usage between kinds, or of capacity if the fleet
is idle. A node fits min(free / mix) units of the mix, and the remainder is stranded. Borg reports
packing 3-5% better than best fit by minimizing stranded resources (Verma et al., EuroSys'15,
section 3.2). The metric here is specific to this project.

For example, the fleet uses 4 GiB of memory per CPU. A node with 8 CPUs and 8 GiB free fits two
units of that mix, so 6 of its CPUs are stranded.

Values are fractions of fleet capacity times 2^40, summed over kinds. They fit in int64: a row has
at most 2^41 per kind, or 2^47 for 64 kinds.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import NODE
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.root import State

SHARE_BITS = 40
"""The fleet's total capacity of a kind is represented as 2^40."""
_MIX_BITS = 20
_WEIGHT_SHIFT = 8
"""Matrix weights are 2^48 divided by fleet capacity."""
_ROW_MAX = 1 << (SHARE_BITS + 1)
"""Cap on a row's share, needed because weights lag when the fleet grows within one log entry."""


def stranding_delta(state: State, capacity: FreeCapacity, demand: Demand, rows: Column) -> Column:
    """Return the signed change in stranded capacity from placing a member, `(rows,)`.

    In the module's example, if the fleet has 100 CPUs and 400 GiB, the node's shares are 8% and 2% and
    the mix is 1 : 1. `mix_units` is then 2%, which uses 2% of each kind and strands 6%.

    O(rows * kinds). The values before and after share one `(2, rows)` array, updated in place,
    because NumPy's call overhead is significant at this size.
    """
    work.spend(100 + len(rows) // 16)
    mix = current_mix(state, capacity)
    requested = dict(demand.node_parts)
    weights = capacity.weights.tolist()
    free = np.empty((2, len(rows)), np.int64)
    stranded = np.zeros((2, len(rows)), np.int64)
    mix_units = np.full((2, len(rows)), np.iinfo(np.int64).max)
    # Start with all free capacity, and find how many units of the mix the scarcest kind allows.
    for column, proportion in mix.items():
        capacity.free[:, column].take(rows, out=free[0])
        np.subtract(free[0], requested.get(column, 0), out=free[1])
        share = _fleet_share(free, weights[column])
        stranded += share
        # This kind alone allows share / proportion units. The shift undoes the proportion's scale.
        share <<= _MIX_BITS
        share //= proportion
        np.minimum(mix_units, share, out=mix_units)
    # Subtract what those units use. The remainder is stranded.
    for proportion in mix.values():
        taken = mix_units * proportion
        taken >>= _MIX_BITS
        stranded -= taken
    before, after = stranded
    delta: Column = after - before
    return delta


def current_mix(state: State, capacity: FreeCapacity) -> dict[int, int]:
    """Return each node kind's proportion in the mix, scaled so that the largest is 2^20.

    Proportions compare shares of fleet capacity, not raw amounts. Kinds with none are left out.
    """
    weights = state.fleet.matrix.weights.tolist()
    columns = [
        column for column, kind in enumerate(state.kinds.names) if state.kinds.scope(kind) == NODE
    ]
    root = state.quotas.row(ROOT)
    shares: dict[int, int] = {}
    for column in columns:
        # The root quota is charged for the whole fleet. `taken` adds the members placed tentatively.
        usage = state.quotas.charged(root, column) + capacity.taken.get(column, 0)
        shares[column] = weights[column] * usage
    if not any(shares.values()):
        shares = {column: weights[column] * state.fleet.totals[column] for column in columns}
    largest = max(shares.values(), default=0)
    present = [column for column in columns if shares[column] > 0]
    return {column: max(1, (shares[column] << _MIX_BITS) // largest) for column in present}


def _fleet_share(free: Column, weight: int) -> Column:
    """Convert free amounts of one kind to shares of fleet capacity.

    Kinds are processed separately because NumPy divides faster by a scalar than by an array.
    """
    share: Column = np.maximum(free, 0)
    share *= weight
    share >>= _WEIGHT_SHIFT
    return np.minimum(share, _ROW_MAX, out=share)
