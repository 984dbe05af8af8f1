"""Keep sum kinds, such as `disk.*`, out of the kernel, which neither checks nor charges them.

Commands under a limit on a sum take the slow path. The sums of other quotas are recounted afterwards.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State


def count_before_limited(state: State, run: Run) -> int:
    """Count the commands before the first that changes a limited sum."""
    inputs = run.inputs
    sizes = np.diff(inputs.starts)
    positions = np.repeat(np.flatnonzero(~run.is_release), sizes)
    grants = positions[_is_limited(state, np.repeat(inputs.quotas, sizes), inputs.kinds)]
    rows = state.allocations.find_rows(inputs.allocation_ids)
    releases = np.flatnonzero(run.is_release)[holds_limited(state, rows)]
    return int(np.append(grants, releases).min(initial=len(run.is_release)))


def holds_limited(state: State, rows: Column) -> Mask:
    """Select the allocation rows that count against a limited sum. A row may be -1."""
    owners, kinds, *_ = state.allocations.all_parts(rows[rows >= 0])
    quotas = state.allocations.table.columns["quota"][owners]
    return np.isin(rows, owners[_is_limited(state, quotas, kinds)])


def _is_limited(state: State, leaves: Column, kinds: Column) -> Mask:
    """Select the pairs of a quota row and a kind whose sum has a limit on that quota's path."""
    quotas = state.quotas
    found = np.zeros(len(kinds), np.bool_)
    for column, summed in work.counted(state.kinds.sums.items(), 20 + len(kinds) // 50):
        is_summed = np.isin(kinds, summed)
        limited = [
            leaf
            for leaf in work.counted(np.unique(leaves[is_summed]).tolist(), 3)
            for row in quotas.chain(leaf)
            if quotas.limit.item(row, column) != NO_LIMIT
            or column in quotas.agent_usage.limits.get(row, ())
        ]
        found |= is_summed & np.isin(leaves, limited)
    return found


def recount(state: State) -> None:
    """Bring the quotas' usage of sums up to date with the kinds that the kernel has charged."""
    quotas = state.quotas
    for column, summed in work.counted(state.kinds.sums.items(), 5 + len(quotas.used) // 100):
        quotas.used[:, column] = quotas.used[:, summed].sum(axis=1)
        if quotas.lending.active:  # A sum has no nominal quota, so none of it is private.
            quotas.lending.load[:, column] = quotas.used[:, column] + quotas.held[:, column]
