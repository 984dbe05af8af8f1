"""Vectorized victim selection. See `selection` for the ranking rules.

Nodes with the same number of candidates are evaluated together in `(nodes, sets)` arrays. A node's
result is cached until its candidates or capacity change, so each further gang member searches only
the node used by the previous one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from itertools import combinations

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import choose_devices, fits_devices
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.preemption.eligibility import grades
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.root import State

EXACT_MAX = 10
"""Maximum candidates per node for exhaustive search (1,023 subsets)."""
_CELLS_MAX = 1 << 16
"""Maximum nodes * sets per batch, so that the arrays fit in the CPU cache."""

Cost = tuple[int, int, int, int, int]
"""The five ranking criteria, compared lexicographically. Lower is better."""
Devices = tuple[tuple[int, int], ...]
SubsetSum = Callable[[Column], Column]
"""Sums candidates by set: `(nodes, candidates, ...)` to `(nodes, sets, ...)`."""
_INT64_MAX = np.iinfo(np.int64).max


@dataclass(frozen=True, slots=True)
class VictimSet:
    """The allocation rows to preempt on one node, and the devices for the new member."""

    row: int
    cost: Cost
    victims: tuple[int, ...]
    devices: Devices


def needs_all(state: State, free: Column, demand: Demand, rows: list[int]) -> bool:
    """Return whether no proper subset of a node's candidates frees enough. `free` is by kind."""
    held = [{kind: amount for kind, amount, _ in state.allocations.parts(row)} for row in rows]
    return any(
        free.item(kind) + sum(amounts) - min(amounts) < amount
        for kind, amount in demand.node_parts
        if (amounts := [each.get(kind, 0) for each in held])
    )


class VictimSearch:
    """The search for one request. `searched` counts node evaluations, including repeats."""

    def __init__(self, state: State, capacity: FreeCapacity, demand: Demand) -> None:
        """Search the plan's `capacity`. Call `invalidate` for each node that changes."""
        self._state = state
        self._capacity = capacity
        self._demand = demand
        # Node -> (candidates, cost of the best set, indexes of its members).
        self._cache: dict[int, tuple[list[int], Cost | None, list[int]]] = {}
        self.searched = 0

    def invalidate(self, node: int) -> None:
        """Discard a node's cached result after its free capacity changes."""
        self._cache.pop(node, None)

    def best(self, candidates_by_node: Mapping[int, list[int]]) -> VictimSet | None:
        """Return the cheapest victim set on any node, or None.

        Each node's candidates must be sorted lowest priority first, then youngest.
        """
        by_count: dict[int, list[int]] = {}
        for node, rows in candidates_by_node.items():
            cached = self._cache.get(node)
            if rows and (cached is None or cached[0] != rows):
                by_count.setdefault(len(rows), []).append(node)
        for count, nodes in by_count.items():
            self.searched += len(nodes)
            step = max(1, _CELLS_MAX >> min(count, EXACT_MAX))
            for begin in range(0, len(nodes), step):
                self._search(nodes[begin : begin + step], candidates_by_node)
        costs = {node: self._cache[node][1] for node, rows in candidates_by_node.items() if rows}
        feasible = {node: cost for node, cost in costs.items() if cost is not None}
        return self._build_result(min(feasible, key=feasible.__getitem__)) if feasible else None

    def _search(self, nodes: list[int], candidates_by_node: Mapping[int, list[int]]) -> None:
        """Evaluate and cache nodes that have the same number of candidates."""
        rows = np.array([candidates_by_node[node] for node in nodes], np.int64)
        batch = _Candidates(self._state, self._capacity, self._demand, nodes, rows)
        chosen = batch.select_exact() if rows.shape[1] <= EXACT_MAX else batch.select_greedy()
        costs = batch.costs(chosen).tolist()
        for index, node in enumerate(nodes):
            indexes = np.flatnonzero(chosen[index]).tolist()
            highest, count, total, latest, serial = costs[index]
            cost = (highest, count, total, latest, serial) if indexes else None
            self._cache[node] = list(candidates_by_node[node]), cost, indexes

    def _build_result(self, node: int) -> VictimSet:
        rows, cost, indexes = self._cache[node]
        assert cost is not None, "the selected node has no victim set"
        victims = tuple(rows[index] for index in indexes)
        devices = None
        free = self._capacity.device_free[node].copy()
        for row in victims:
            for device in self._state.allocations.devices(row):
                free[device] += self._state.allocations.get(row, "device_amount")
        if self._demand.gpu:
            models = self._state.fleet.model_mask(self._demand.models)[node]
            devices = choose_devices(free, models, self._demand.gpu)
            assert devices is not None, "the selected victims do not free enough devices"
        return VictimSet(node, cost, victims, devices or ())


class _Candidates:
    """The resources that candidates would free on a batch of nodes.

    `rows`, `priority`, `started` and each array in `_gains` are `(nodes, candidates)`. `_units` is
    `(nodes, candidates, devices)`.
    """

    def __init__(
        self, state: State, capacity: FreeCapacity, demand: Demand, nodes: list[int], rows: Column
    ) -> None:
        columns = state.allocations.table.columns
        node_rows = np.array(nodes, np.int64)
        self.rows, self._serials = rows, state.fleet.serial[node_rows]
        self.priority, self.started = grades(state, rows), columns["granted_ms"][rows]
        on_node = columns["suppliers"][rows] == node_rows[:, None, None]
        kinds = columns["kinds"][rows]
        amounts = columns["amounts"][rows]
        missing = {
            column: amount - capacity.free[node_rows, column]
            for column, amount in demand.node_parts
        }
        self._shortfall = {
            column: shortfall for column, shortfall in missing.items() if (shortfall > 0).any()
        }
        self._gains = {
            column: np.where(on_node & (kinds == column), amounts, 0).sum(axis=2)
            for column in self._shortfall
        }
        self._gpu, self._units = demand.gpu, np.zeros((*rows.shape, 0), np.int64)
        if demand.gpu:
            self._models = state.fleet.model_mask(demand.models)[node_rows]
            self._device_free = capacity.device_free[node_rows]
            numbers = np.arange(self._device_free.shape[1])
            held = (columns["devices"][rows][:, :, None] >> numbers) & 1
            self._units = held * columns["device_amount"][rows][:, :, None]

    def fits(self, total: SubsetSum) -> NDArray[np.bool_]:
        """Return a `(nodes, sets)` mask of the sets that free enough for one member."""
        fits = np.ones(total(self.priority).shape, np.bool_)
        for column, shortfall in self._shortfall.items():
            fits &= total(self._gains[column]) >= shortfall[:, None]
        if self._gpu:
            free = self._device_free[:, None, :] + total(self._units)
            models = np.broadcast_to(self._models[:, None, :], free.shape)
            devices = free.shape[2]
            enough = fits_devices(free.reshape(-1, devices), models.reshape(-1, devices), self._gpu)
            fits &= enough.reshape(fits.shape)
        return fits

    def select_exact(self) -> NDArray[np.bool_]:
        """Return each node's cheapest sufficient set as a `(nodes, candidates)` mask.

        The first set wins a tie. A node without a sufficient set is all false.
        """
        fits = self.fits(reduce_subsets)
        fits[:, 0] = False
        highest = reduce_subsets(self.priority, np.maximum)
        for values in (
            highest,
            reduce_subsets(np.ones_like(self.rows)),
            reduce_subsets(self.priority),
        ):
            fits &= values == np.where(fits, values, _INT64_MAX).min(axis=1)[:, None]
        if (fits.sum(axis=1) > 1).any():
            # A node's remaining sets all have the same maximum priority.
            is_highest = self.priority == np.where(fits, highest, 0).max(axis=1)[:, None]
            latest = reduce_subsets(
                np.where(is_highest, self.started, _INT64_MAX), np.minimum, _INT64_MAX
            )
            fits &= latest == np.where(fits, latest, -1).max(axis=1)[:, None]
        ranks = _subset_ranks(self.rows.shape[1])
        numbers = np.where(fits.any(axis=1), np.where(fits, ranks, _INT64_MAX).argmin(axis=1), 0)
        chosen: NDArray[np.bool_] = (numbers[:, None] >> np.arange(self.rows.shape[1])) & 1 == 1
        return chosen

    def select_greedy(self) -> NDArray[np.bool_]:
        """Return minimal sets as a `(nodes, candidates)` mask, all false if none suffices."""
        fits = self.fits(partial(np.cumsum, axis=1))
        last = np.where(fits.any(axis=1), fits.argmax(axis=1), -1)
        chosen = np.arange(self.rows.shape[1]) <= last[:, None]
        for index in range(int(last.max()) - 1, -1, -1):
            without = chosen.copy()
            without[:, index] = False
            spared = self.fits(partial(_sum_chosen, chosen=without))[:, 0] & (index < last)
            chosen[spared, index] = False
        return chosen

    def costs(self, chosen: NDArray[np.bool_]) -> Column:
        """Return the cost of each node's chosen set, shape `(nodes, 5)`."""
        highest = np.where(chosen, self.priority, 0).max(axis=1)
        is_highest = chosen & (self.priority == highest[:, None])
        latest = np.where(is_highest, self.started, _INT64_MAX).min(axis=1)
        total = np.where(chosen, self.priority, 0).sum(axis=1)
        return np.stack([highest, chosen.sum(axis=1), total, -latest, self._serials], axis=1)


def reduce_subsets(values: Column, ufunc: np.ufunc = np.add, identity: int = 0) -> Column:
    """Reduce every subset: `(nodes, candidates, ...)` to `(nodes, 2^candidates, ...)`.

    Bit n of a subset's index selects candidate n, so index 0 is the empty set.
    """
    nodes, count, *trailing = values.shape
    reduced = np.full((nodes, 1 << count, *trailing), identity, np.int64)
    for index in range(count):
        half = 1 << index
        reduced[:, half : 2 * half] = ufunc(reduced[:, :half], values[:, index : index + 1])
    return reduced


@cache
def _subset_ranks(count: int) -> Column:
    """Rank all 2^count subsets by size, then lexicographically, with the empty set last."""
    sets = [subset for size in range(1, count + 1) for subset in combinations(range(count), size)]
    ranks = np.full(1 << count, len(sets), np.int64)
    for rank, subset in enumerate(sets):
        ranks[sum(1 << index for index in subset)] = rank
    ranks.flags.writeable = False
    return ranks


def _sum_chosen(values: Column, chosen: NDArray[np.bool_]) -> Column:
    """Sum one set per node: `(nodes, candidates, ...)` to `(nodes, 1, ...)`."""
    mask = chosen if values.ndim == 2 else chosen[:, :, None]
    total: Column = np.where(mask, values, 0).sum(axis=1, keepdims=True)
    return total
