"""Find the quotas and suppliers of many queue buckets, with one lookup for each group of similar ones."""

from itertools import zip_longest

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.state.root import State


def group_heads(state: State, slots: Column, keys: Column) -> tuple[list[Queued], Column]:
    """Group buckets by equal keys. Return one head from each group, and each bucket's group."""
    work.spend(10 + len(slots) // 20)
    if np.count_nonzero(keys != keys[:1]):
        _, firsts, groups = np.unique(keys, return_index=True, return_inverse=True)
    else:
        groups = np.zeros(len(slots), np.int64)
        firsts = groups[:1]
    head_ids = state.queue.buckets.head[slots[firsts]].tolist()
    return [state.queue.requests[head_id].queued for head_id in head_ids], groups


def quota_paths(state: State, slots: Column) -> Column:
    """Return each bucket's quota rows from the leaf up, of shape (levels, slots) and padded with -1."""
    buckets = state.queue.buckets
    types = buckets.agent_type[slots]
    positions = np.bincount(types)
    (numbers,) = positions.nonzero()
    positions[numbers] = np.arange(len(numbers))
    work.spend(20 + len(numbers) + len(slots) // 50)
    names = buckets.agent_type_names(numbers.tolist())
    chains = map(state.quotas.chain, map(state.quotas.charged_row, names))
    levels = list(zip_longest(*chains, fillvalue=-1)) or [()]
    return np.array(levels, np.int64).take(positions[types], axis=1)


def is_under_any(state: State, paths: Column, quota_rows: list[int]) -> Mask:
    """Select the `quota_paths` that include one of these quotas."""
    is_given = np.zeros(max(len(state.quotas.parents), *quota_rows) + 2, np.bool_)
    is_given[quota_rows] = True
    selected: Mask = np.logical_or.reduce(is_given[paths])
    return selected


def selector_keys(state: State, slots: Column) -> Column:
    """Return numbers that are equal only for buckets that may use the same suppliers and cards."""
    keys = state.queue.buckets.selector[slots]
    if not state.pools.by_tenant:
        return keys
    # The nearest quota with a dedicated pool decides the access, since it determines those above.
    has_pool = np.zeros(len(state.quotas.parents) + 1, np.bool_)
    has_pool[state.quotas.rows_of(state.pools.by_tenant)] = True
    if has_pool[-1]:  # Some pool is dedicated to an agent type that has no quota yet.
        return keys << 32 | state.queue.buckets.agent_type[slots]
    owners = np.zeros(len(slots), np.int64)
    for level in quota_paths(state, slots)[::-1]:
        owners = np.where(has_pool[level], level, owners)
    return keys << 32 | owners


class Selectors:
    """The suppliers that some buckets may use, by their constraints, pools, tolerations and GPU models.

    Valid only while the state is unchanged.
    """

    def __init__(self, state: State, slots: Column) -> None:
        self._state = state
        self._slots = slots
        heads, self._groups = group_heads(state, slots, selector_keys(state, slots))
        self._demands = [compile_pending(state, head) for head in work.counted(heads, 10)]

    def accept_nodes(self, rows: Column, *, when_empty: bool = False) -> Mask:
        """Return a `(rows, slots)` mask of the eligible nodes that have a member's cards free."""
        state = self._state
        by_group = [eligible_nodes(state, demand)[rows] for demand in self._demands]
        work.spend(5 * len(by_group) + len(rows) * len(self._slots) // 1_000)
        accepts: Mask = np.array(by_group).T.take(self._groups, axis=1)
        if any(any(demand.requested_cards) for demand in self._demands):
            needs = state.queue.buckets.node_needs_of(self._slots, [GPU_COLUMN])
            accepts &= needs <= self._largest_gpu_amounts(rows, when_empty=when_empty)
        return accepts

    def _largest_gpu_amounts(self, rows: Column, *, when_empty: bool) -> Column:
        """Return the most that a member could get of its models: the whole cards, or else a share of one."""
        fleet = self._state.fleet
        is_model = np.array(
            [fleet.model_mask(*demand.requested_cards)[rows] for demand in self._demands]
        )
        units = is_model * (DEVICE_UNITS if when_empty else fleet.device_free[rows])
        whole = (units == DEVICE_UNITS).sum(axis=2) * DEVICE_UNITS
        largest: Column = np.maximum(whole, units.max(axis=2, initial=0))
        return largest.T.take(self._groups, axis=1)

    def providers(self, column: int) -> dict[int, Mask]:
        """Return the buckets that may take a kind from each ready provider of it, by fleet row."""
        state = self._state
        groups_by_row: dict[int, Mask] = {}
        for group, demand in enumerate(self._demands):
            for row in work.counted(ready_providers(state, demand, column), 2):
                if state.fleet.matrix.capacity.item(row, column):
                    none = np.zeros(len(self._demands), np.bool_)
                    groups_by_row.setdefault(row, none)[group] = True
        return {row: groups[self._groups] for row, groups in groups_by_row.items()}
