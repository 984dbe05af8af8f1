"""Vectorized victim selection. See `priority` for the ranking rules.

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

from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.devices import choose_devices, fits_devices
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State

EXACT_MAX = 10
"""Maximum candidates per node for exhaustive search (1,023 subsets)."""
_CELLS_MAX = 1 << 16
"""Maximum nodes * sets per batch, so that the arrays fit in the CPU cache."""

Cost = tuple[int, int, int, int, int]
"""The five ranking criteria, compared lexicographically. Lower is better."""
Devices = tuple[tuple[int, int], ...]
Total = Callable[[Column], Column]
"""Sums candidates by set: `(nodes, candidates, ...)` to `(nodes, sets, ...)`."""
_NEVER = np.iinfo(np.int64).max


@dataclass(frozen=True, slots=True)
class Found:
    """The allocation rows to preempt on one node, and the devices for the new member."""

    row: int
    cost: Cost
    victims: tuple[int, ...]
    devices: Devices


class Search:
    """The search for one request. `searched` counts node evaluations, including repeats."""

    def __init__(self, state: State, room: Room, ask: Ask) -> None:
        """Search the plan's `capacity`. Call `invalidate` for each node that changes."""
        self._state, self._room, self._ask = state, room, ask
        # Node -> (candidates, cost of the best set, indexes of its members).
        self._kept: dict[int, tuple[list[int], Cost | None, list[int]]] = {}
        self.searched = 0

    def forget(self, node: int) -> None:
        """Discard a node's cached result after its free capacity changes."""
        self._kept.pop(node, None)

    def best(self, offered: Mapping[int, list[int]]) -> Found | None:
        """Return the cheapest victim set on any node, or None.

        Each node's candidates must be sorted lowest priority first, then youngest.
        """
        by_count: dict[int, list[int]] = {}
        for node, rows in offered.items():
            kept = self._kept.get(node)
            if rows and (kept is None or kept[0] != rows):
                by_count.setdefault(len(rows), []).append(node)
        for count, nodes in by_count.items():
            self.searched += len(nodes)
            step = max(1, _CELLS_MAX >> min(count, EXACT_MAX))
            for begin in range(0, len(nodes), step):
                self._search(nodes[begin : begin + step], offered)
        costs = {node: self._kept[node][1] for node, rows in offered.items() if rows}
        found = {node: cost for node, cost in costs.items() if cost is not None}
        return self._found(min(found, key=found.__getitem__)) if found else None

    def _search(self, nodes: list[int], offered: Mapping[int, list[int]]) -> None:
        """Evaluate and cache nodes that have the same number of candidates."""
        rows = np.array([offered[node] for node in nodes], np.int64)
        some = _Candidates(self._state, self._room, self._ask, nodes, rows)
        chosen = some.best() if rows.shape[1] <= EXACT_MAX else some.built()
        costs = some.costs(chosen).tolist()
        for at, node in enumerate(nodes):
            places = np.flatnonzero(chosen[at]).tolist()
            highest, count, total, latest, serial = costs[at]
            cost = (highest, count, total, latest, serial) if places else None
            self._kept[node] = list(offered[node]), cost, places

    def _found(self, node: int) -> Found:
        rows, cost, places = self._kept[node]
        assert cost is not None, "the selected node has no victim set"
        victims, devices = tuple(rows[place] for place in places), None
        free = self._room.device_free[node].copy()
        for row in victims:
            for device in self._state.leases.devices(row):
                free[device] += self._state.leases.get(row, "device_amount")
        if self._ask.gpu:
            models = self._state.fleet.model_mask(self._ask.models)[node]
            devices = choose_devices(free, models, self._ask.gpu)
            assert devices is not None, "the selected victims do not free enough devices"
        return Found(node, cost, victims, devices or ())


class _Candidates:
    """The resources that candidates would free on a batch of nodes.

    `rows`, `priority`, `started` and each array in `_gains` are `(nodes, candidates)`. `_units` is
    `(nodes, candidates, devices)`.
    """

    def __init__(self, state: State, room: Room, ask: Ask, nodes: list[int], rows: Column) -> None:
        columns, at = state.leases.table.columns, np.array(nodes, np.int64)
        self.rows, self._serials = rows, state.fleet.serial[at]
        self.priority, self.started = columns["priority"][rows], columns["granted_ms"][rows]
        here = columns["suppliers"][rows] == at[:, None, None]
        kinds, amounts = columns["kinds"][rows], columns["amounts"][rows]
        missing = {column: amount - room.free[at, column] for column, amount in ask.node_parts}
        self._short = {column: short for column, short in missing.items() if (short > 0).any()}
        self._gains = {
            column: np.where(here & (kinds == column), amounts, 0).sum(axis=2)
            for column in self._short
        }
        self._gpu, self._units = ask.gpu, np.zeros((*rows.shape, 0), np.int64)
        if ask.gpu:
            self._models = state.fleet.model_mask(ask.models)[at]
            self._device_free = room.device_free[at]
            numbers = np.arange(self._device_free.shape[1])
            held = (columns["devices"][rows][:, :, None] >> numbers) & 1
            self._units = held * columns["device_amount"][rows][:, :, None]

    def fits(self, total: Total) -> NDArray[np.bool_]:
        """Return a `(nodes, sets)` mask of the sets that free enough for one member."""
        fits = np.ones(total(self.priority).shape, np.bool_)
        for column, short in self._short.items():
            fits &= total(self._gains[column]) >= short[:, None]
        if self._gpu:
            free = self._device_free[:, None, :] + total(self._units)
            models = np.broadcast_to(self._models[:, None, :], free.shape)
            devices = free.shape[2]
            enough = fits_devices(free.reshape(-1, devices), models.reshape(-1, devices), self._gpu)
            fits &= enough.reshape(fits.shape)
        return fits

    def best(self) -> NDArray[np.bool_]:
        """Return each node's cheapest sufficient set as a `(nodes, candidates)` mask.

        The first set wins a tie. A node without a sufficient set is all false.
        """
        fits = self.fits(over_sets)
        fits[:, 0] = False
        highest = over_sets(self.priority, np.maximum)
        for values in (highest, over_sets(np.ones_like(self.rows)), over_sets(self.priority)):
            fits &= values == np.where(fits, values, _NEVER).min(axis=1)[:, None]
        if (fits.sum(axis=1) > 1).any():
            # A node's remaining sets all have the same maximum priority.
            of_highest = self.priority == np.where(fits, highest, 0).max(axis=1)[:, None]
            latest = over_sets(np.where(of_highest, self.started, _NEVER), np.minimum, _NEVER)
            fits &= latest == np.where(fits, latest, -1).max(axis=1)[:, None]
        ranks = _ranks(self.rows.shape[1])
        numbers = np.where(fits.any(axis=1), np.where(fits, ranks, _NEVER).argmin(axis=1), 0)
        chosen: NDArray[np.bool_] = (numbers[:, None] >> np.arange(self.rows.shape[1])) & 1 == 1
        return chosen

    def built(self) -> NDArray[np.bool_]:
        """Return minimal sets as a `(nodes, candidates)` mask, all false if none suffices."""
        fits = self.fits(partial(np.cumsum, axis=1))
        last = np.where(fits.any(axis=1), fits.argmax(axis=1), -1)
        chosen = np.arange(self.rows.shape[1]) <= last[:, None]
        for place in range(int(last.max()) - 1, -1, -1):
            without = chosen.copy()
            without[:, place] = False
            spared = self.fits(partial(_sum_of, chosen=without))[:, 0] & (place < last)
            chosen[spared, place] = False
        return chosen

    def costs(self, chosen: NDArray[np.bool_]) -> Column:
        """Return the cost of each node's chosen set, shape `(nodes, 5)`."""
        highest = np.where(chosen, self.priority, 0).max(axis=1)
        of_highest = chosen & (self.priority == highest[:, None])
        latest = np.where(of_highest, self.started, _NEVER).min(axis=1)
        total = np.where(chosen, self.priority, 0).sum(axis=1)
        return np.stack([highest, chosen.sum(axis=1), total, -latest, self._serials], axis=1)


def over_sets(values: Column, join: np.ufunc = np.add, of_none: int = 0) -> Column:
    """Reduce every subset: `(nodes, candidates, ...)` to `(nodes, 2^candidates, ...)`.

    Bit n of a subset's index selects candidate n, so index 0 is the empty set.
    """
    nodes, count, *more = values.shape
    joined = np.full((nodes, 1 << count, *more), of_none, np.int64)
    for place in range(count):
        half = 1 << place
        joined[:, half : 2 * half] = join(joined[:, :half], values[:, place : place + 1])
    return joined


@cache
def _ranks(count: int) -> Column:
    """Rank all 2^count subsets by size, then lexicographically, with the empty set last."""
    sets = [each for size in range(1, count + 1) for each in combinations(range(count), size)]
    ranks = np.full(1 << count, len(sets), np.int64)
    for rank, each in enumerate(sets):
        ranks[sum(1 << place for place in each)] = rank
    ranks.flags.writeable = False
    return ranks


def _sum_of(values: Column, chosen: NDArray[np.bool_]) -> Column:
    """Sum one set per node: `(nodes, candidates, ...)` to `(nodes, 1, ...)`."""
    mask = chosen if values.ndim == 2 else chosen[:, :, None]
    total: Column = np.where(mask, values, 0).sum(axis=1, keepdims=True)
    return total
