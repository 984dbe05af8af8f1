"""Find the cheapest set of victims, by `Cost`, that makes room for one member on a node.

With up to `EXACT_MAX` candidates, every subset is evaluated. With more, the search is greedy: it
takes candidates in order until the member fits, and then spares the unneeded ones. That set is
minimal, but may not be the cheapest. For example, a node lacks 4 CPUs, and candidates of one
priority hold 1, 3 and 4. The greedy search would take the first two, and the exhaustive one takes
the third.

Nodes with the same number of candidates are evaluated together in `(nodes, sets)` arrays. A node's
result is cached until its candidates or capacity change, so each further gang member searches only
the node used by the previous one.

`rules1.priority` searches many nodes at once. `selection` searches one, to order its candidates.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from itertools import combinations
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import Devices, choose_devices, fits_devices
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.preemption.eligibility import grades
from raftalloc.core.state.root import State

EXACT_MAX = 10
"""Maximum candidates per node for exhaustive search (1,023 subsets)."""
_CELLS_MAX = 1 << 16
"""Maximum nodes * sets per batch, so that the arrays fit in the CPU cache."""

SubsetSum = Callable[[Column], Column]
"""Sums candidates by set: `(nodes, candidates, ...)` to `(nodes, sets, ...)`."""
_INT64_MAX = np.iinfo(np.int64).max


class Cost(NamedTuple):
    """The rank of a victim set, as in Kubernetes' pickOneNodeForPreemption. Lower is better.

    Attributes:
        highest_grade: The highest priority, with its subpriority, among the victims.
        negated_start_ms: Minus the earliest start among the victims of the highest grade, so that
            the set which loses less work wins.
        node_serial: The node's order of registration.
    """

    highest_grade: int
    victim_count: int
    grade_sum: int
    negated_start_ms: int
    node_serial: int


class _NodeResult(NamedTuple):
    """A node's best set, as indexes into its candidates. The cost is None if no set suffices."""

    candidates: list[int]
    cost: Cost | None
    indexes: list[int]


@dataclass(frozen=True, slots=True)
class VictimSet:
    """The allocation rows to preempt on one node, and the devices for the new member.

    `row` is the node's row in the fleet.
    """

    row: int
    cost: Cost
    victims: tuple[int, ...]
    devices: Devices


def needs_all(state: State, free: Column, demand: Demand, rows: list[int]) -> bool:
    """Return whether no proper subset of a node's candidates frees enough. `free` is by kind.

    This quick test looks at one kind at a time, so False is not conclusive.
    """
    held = [{kind: amount for kind, amount, _ in state.allocations.parts(row)} for row in rows]
    if not held:
        return False
    for kind, requested in demand.node_parts:
        amounts = [by_kind.get(kind, 0) for by_kind in held]
        freed_without_smallest = sum(amounts) - min(amounts)
        if free.item(kind) + freed_without_smallest < requested:
            return True
    return False


class VictimSearch:
    """The search for one request. `searched` counts node evaluations, including repeats."""

    def __init__(self, state: State, capacity: FreeCapacity, demand: Demand) -> None:
        """The caller may change `capacity`, and must then `invalidate` each node that changed."""
        self._state = state
        self._capacity = capacity
        self._demand = demand
        self._cache: dict[int, _NodeResult] = {}
        self.searched = 0

    def invalidate(self, node: int) -> None:
        """Discard a node's cached result after its free capacity changes."""
        self._cache.pop(node, None)

    def best(self, candidates_by_node: Mapping[int, list[int]]) -> VictimSet | None:
        """Return the cheapest victim set on any node, or None.

        Each node's candidates must be sorted lowest priority first, then youngest.
        """
        stale_nodes_by_count: dict[int, list[int]] = {}
        for node, rows in candidates_by_node.items():
            cached = self._cache.get(node)
            if rows and (cached is None or cached.candidates != rows):
                stale_nodes_by_count.setdefault(len(rows), []).append(node)
        for count, nodes in stale_nodes_by_count.items():
            self.searched += len(nodes)
            # A node has 2^count sets in an exhaustive search, so the shift divides by that.
            batch_size = max(1, _CELLS_MAX >> min(count, EXACT_MAX))
            for begin in range(0, len(nodes), batch_size):
                self._search(nodes[begin : begin + batch_size], candidates_by_node)
        costs = {node: self._cache[node].cost for node, rows in candidates_by_node.items() if rows}
        feasible = {node: cost for node, cost in costs.items() if cost is not None}
        if not feasible:
            return None
        cheapest_node = min(feasible, key=feasible.__getitem__)
        return self._build_result(cheapest_node)

    def _search(self, nodes: list[int], candidates_by_node: Mapping[int, list[int]]) -> None:
        """Evaluate and cache nodes that have the same number of candidates."""
        rows = np.array([candidates_by_node[node] for node in nodes], np.int64)
        batch = _Candidates(self._state, self._capacity, self._demand, nodes, rows)
        chosen = batch.select_exact() if rows.shape[1] <= EXACT_MAX else batch.select_greedy()
        costs = batch.costs(chosen).tolist()
        for index, node in enumerate(nodes):
            indexes = np.flatnonzero(chosen[index]).tolist()
            cost = Cost(*costs[index]) if indexes else None
            self._cache[node] = _NodeResult(list(candidates_by_node[node]), cost, indexes)

    def _build_result(self, node: int) -> VictimSet:
        """Convert a node's cached set to allocation rows, and choose GPUs from what it frees."""
        rows, cost, indexes = self._cache[node]
        assert cost is not None, "the selected node has no victim set"
        victims = tuple(rows[index] for index in indexes)
        devices = None
        free = self._capacity.device_free[node].copy()
        for row in victims:
            for device in self._state.allocations.devices(row):
                free[device] += self._state.allocations.get(row, "device_amount")
        if self._demand.gpu:
            models = self._state.fleet.model_mask(*self._demand.cards)[node]
            devices = choose_devices(free, models, self._demand.gpu)
            assert devices is not None, "the selected victims do not free enough devices"
        return VictimSet(node, cost, victims, devices or ())


class _Candidates:
    """The resources that candidates would free on a batch of nodes.

    `rows`, `grades`, `started` and each array in `_gains` are `(nodes, candidates)`. `_units` is
    `(nodes, candidates, devices)`. For each kind that some node lacks, `_shortfall` is the amount
    missing on each node, and `_gains` is what each candidate would free there.
    """

    def __init__(
        self, state: State, capacity: FreeCapacity, demand: Demand, nodes: list[int], rows: Column
    ) -> None:
        columns = state.allocations.table.columns
        node_rows = np.array(nodes, np.int64)
        self.rows = rows
        self.grades = grades(state, rows)
        self.started = columns["granted_ms"][rows]
        self._serials = state.fleet.serial[node_rows]
        # These three are `(nodes, candidates, parts)`. A part supplied by a provider frees nothing here.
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
        self._gpu = demand.gpu
        self._units = np.zeros((*rows.shape, 0), np.int64)
        if demand.gpu:
            self._models = state.fleet.model_mask(*demand.cards)[node_rows]
            self._device_free = capacity.device_free[node_rows]
            numbers = np.arange(self._device_free.shape[1])
            # The `devices` column is a bit mask of GPU numbers.
            held = (columns["devices"][rows][:, :, None] >> numbers) & 1
            self._units = held * columns["device_amount"][rows][:, :, None]

    def fits(self, total: SubsetSum) -> NDArray[np.bool_]:
        """Return a `(nodes, sets)` mask of the sets that free enough for one member.

        `total` defines the sets: all subsets, all prefixes, or one chosen set.
        """
        fits = np.ones(total(self.grades).shape, np.bool_)  # The grades serve only for the shape.
        for column, shortfall in self._shortfall.items():
            fits &= total(self._gains[column]) >= shortfall[:, None]
        if self._gpu:
            free = self._device_free[:, None, :] + total(self._units)
            models = np.broadcast_to(self._models[:, None, :], free.shape)
            devices = free.shape[2]
            # `fits_devices` takes one row per node, so present each (node, set) pair as a node.
            enough = fits_devices(free.reshape(-1, devices), models.reshape(-1, devices), self._gpu)
            fits &= enough.reshape(fits.shape)
        return fits

    def select_exact(self) -> NDArray[np.bool_]:
        """Return each node's cheapest sufficient set as a `(nodes, candidates)` mask.

        Sets are numbered as in `reduce_subsets`. The one with the earliest candidates wins a tie. A
        node without a sufficient set is all false.
        """
        candidate_count = self.rows.shape[1]
        # Start with all sufficient sets, and keep the best by each criterion of `Cost` in turn.
        is_best = self.fits(reduce_subsets)
        is_best[:, 0] = False  # The empty set.
        highest_grades = reduce_subsets(self.grades, np.maximum)
        sizes = reduce_subsets(np.ones_like(self.rows))
        grade_sums = reduce_subsets(self.grades)
        for criterion in (highest_grades, sizes, grade_sums):
            lowest = np.where(is_best, criterion, _INT64_MAX).min(axis=1)
            is_best &= criterion == lowest[:, None]
        if (is_best.sum(axis=1) > 1).any():
            # Some node has a tie, so apply `Cost.negated_start_ms`: take each set's earliest start at
            # the highest grade, which the tied sets share, and keep the latest.
            highest_grade = np.where(is_best, highest_grades, 0).max(axis=1)
            is_highest = self.grades == highest_grade[:, None]
            starts = np.where(is_highest, self.started, _INT64_MAX)
            set_starts = reduce_subsets(starts, np.minimum, _INT64_MAX)
            latest_start = np.where(is_best, set_starts, -1).max(axis=1)
            is_best &= set_starts == latest_start[:, None]
        # Break any remaining tie by candidate order. Set 0, the empty one, stands for no result.
        ranks = np.where(is_best, _subset_ranks(candidate_count), _INT64_MAX)
        best_sets = np.where(is_best.any(axis=1), ranks.argmin(axis=1), 0)
        # Bit n of a set's index selects candidate n.
        bits = (best_sets[:, None] >> np.arange(candidate_count)) & 1
        chosen: NDArray[np.bool_] = bits == 1
        return chosen

    def select_greedy(self) -> NDArray[np.bool_]:
        """Return minimal sets as a `(nodes, candidates)` mask, all false if none suffices."""
        # Take the shortest sufficient prefix of each node's candidates.
        prefix_fits = self.fits(partial(np.cumsum, axis=1))
        # The index of that prefix's last candidate, or -1 if no prefix suffices.
        last = np.where(prefix_fits.any(axis=1), prefix_fits.argmax(axis=1), -1)
        chosen = np.arange(self.rows.shape[1]) <= last[:, None]
        # The prefix's last candidate is certainly needed. Try to spare the others, from back to front.
        for index in reversed(range(int(last.max()))):
            without = chosen.copy()
            without[:, index] = False
            still_fits = self.fits(partial(_sum_chosen, chosen=without))[:, 0]
            spared = still_fits & (index < last)
            chosen[spared, index] = False
        return chosen

    def costs(self, chosen: NDArray[np.bool_]) -> Column:
        """Return the fields of `Cost` for each node's chosen set, shape `(nodes, 5)`."""
        chosen_grades = np.where(chosen, self.grades, 0)
        highest = chosen_grades.max(axis=1)
        is_highest = chosen & (self.grades == highest[:, None])
        started_ms = np.where(is_highest, self.started, _INT64_MAX).min(axis=1)
        fields = [
            highest,
            chosen.sum(axis=1),
            chosen_grades.sum(axis=1),
            -started_ms,
            self._serials,
        ]
        return np.stack(fields, axis=1)


def reduce_subsets(values: Column, ufunc: np.ufunc = np.add, identity: int = 0) -> Column:
    """Reduce every subset: `(nodes, candidates, ...)` to `(nodes, 2^candidates, ...)`.

    Bit n of a subset's index selects candidate n, so index 0 is the empty set.
    """
    nodes, count, *trailing = values.shape
    reduced = np.full((nodes, 1 << count, *trailing), identity, np.int64)
    for index in range(count):
        # The subsets with this candidate are the subsets so far, each combined with it.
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
