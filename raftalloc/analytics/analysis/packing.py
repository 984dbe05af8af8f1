"""Find where the scheduler would pack work differently if some nodes were gone.

Placement ranks nodes by their free capacity, with each kind weighted by the fleet's total. Removing
an unused node can thus move work in another pool, but only by reversing the rank of two nodes that
both had room for a request. A short history is checked for that grant by grant. In a long one, any
change in the ratios of the weights is taken to reverse some rank.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from raftalloc.analytics.analysis.history import History
from raftalloc.analytics.rollups.capacity.tracker import ANY_MODEL, ROAMING, UNTRACEABLE
from raftalloc.analytics.rollups.chunks import ENDED, HISTORY_ROWS, find_chunks
from raftalloc.analytics.rollups.frames import Array, Frame, Value
from raftalloc.core.model.quantities import NODE, Vector
from raftalloc.core.settle import WEIGHT_DRIFT
from raftalloc.core.state.fleet.matrix import WEIGHT_UNIT

GRANTS_MAX: Final = 2_000
COMPARISONS_MAX: Final = 200_000
"""A short history has at most this many allocations, and allocations times nodes."""
_SHAPES_MAX: Final = 8
_ROUNDING: Final = 1e-4


class Grant(NamedTuple):
    """An allocation in the history. A live one ends after the period."""

    granted_ms: int
    allocation_id: int
    ended_ms: int
    node_id: str
    demand: Vector
    waited_ms: int
    path: tuple[str, ...]


class _Comparisons(NamedTuple):
    """Each node that had room for a grant, and its free capacity less that of the chosen node."""

    rivals: Array
    differences: Array


class Packing:
    """The placements in a period that ends now.

    Attributes:
        zones: Each segment's zone. No work could have run in two zones.
        zone_of: The same by row.
    """

    def __init__(self, history: History, traits: Mapping[Value, float]) -> None:
        self._history = history
        self._traits = traits
        inventory = self._inventory = history.reader.fold.capacity.inventory
        self._kinds = [kind for kind in inventory.kinds if inventory.scope(kind) == NODE]
        self._exists = inventory.fleet.is_node & ~inventory.is_template
        columns = [inventory.kinds[kind] for kind in self._kinds]
        self._capacity = inventory.fleet.matrix.capacity[:, columns] * self._exists[:, None]
        self._weights = self._to_array(inventory.weights)
        self._reach = dict(self._find_reach())
        zones = np.arange(len(inventory.segments))
        for code, reach in self._reach.items():
            zones[np.isin(zones, zones[reach])] = zones[code]
        self.zones: dict[Value, int] = dict(zip(inventory.segments, zones.tolist(), strict=True))
        self.zone_of: Array = zones[inventory.segment_of]
        self._requested = np.zeros((len(zones), len(columns)), np.bool_)
        for segment, kind in history.reader.fold.capacity.sizes.since(history.start_ms):
            if segment in inventory.segments and kind in self._kinds:
                self._requested[zones[inventory.segments[segment]], self._kinds.index(kind)] = True
        self._untraceable = {
            zones[code]
            for segment, code in inventory.segments.items()
            if (segment, UNTRACEABLE) in traits
        }

    @property
    def is_short(self) -> bool:
        return self.grants is not None

    @cached_property
    def _is_reproducible(self) -> bool:
        """Whether a new cluster would place the work alike. The advice must then hold there too."""
        weights = self._weights_if_rebuilt(np.zeros_like(self._exists))
        return self.is_short and np.array_equal(weights, self._weights)

    def changed_zones(self, is_removed: Array) -> Iterator[int]:
        """Yield the zones in which the weights after a removal may move some work."""
        weights = [*self._weights_after(is_removed)]
        if self._is_reproducible:
            weights.append(self._weights_if_rebuilt(is_removed))
        changed = np.array([each for each in weights if (each != self._weights).any()], float)
        if not len(changed):
            return
        stays = self._exists & ~is_removed
        rivals, differences = self._comparisons
        before = np.sign(differences @ self._weights)
        is_reversed = (np.sign(differences @ changed.T) != before[:, None]).any(axis=1)
        reversed_in = set(self.zone_of[rivals[is_reversed & stays[rivals]]].tolist())
        for zone in np.flatnonzero(self._requested.any(axis=1)).tolist():
            is_traced = self.is_short and zone not in self._untraceable
            if zone in reversed_in or (not is_traced and self._is_skewed(zone, stays, changed)):
                yield zone

    @cached_property
    def concurrency(self) -> dict[int, int]:
        """The most allocations at one time in each zone, if the history has them all."""
        changes: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for grant in self.grants or ():
            if not grant.node_id:
                continue
            if (row := self._inventory.fleet.row(grant.node_id)) < 0:
                return {}
            changes[self.zone_of.item(row)] += (grant.granted_ms, 1), (grant.ended_ms + 1, -1)
        return {
            zone: int(np.cumsum([step for _, step in sorted(steps)]).max())
            for zone, steps in changes.items()
            if zone not in self._untraceable
        }

    def _is_skewed(self, zone: int, stays: Array, weights: Array) -> bool:
        """Return whether the kinds in which a zone's nodes can differ change weight unequally."""
        capacity = self._capacity[stays & (self.zone_of == zone)]
        if len(capacity) <= 1:
            return False
        varies = self._requested[zone] | (capacity != capacity[0]).any(axis=0)
        ratios = (weights / np.maximum(self._weights, 1))[:, varies]
        return bool((ratios.max(axis=1) > ratios.min(axis=1) * (1 + _ROUNDING)).any())

    def _weights_after(self, is_removed: Array) -> Iterator[Array]:
        """Yield the extremes of the new weights, which lag behind the last nodes to be removed."""
        left = self._capacity[~is_removed].sum(axis=0)
        if not _is_stale(self._weights, _weigh(left)):
            return
        yield _weigh(left)
        shapes, counts = np.unique(self._capacity[is_removed], axis=0, return_counts=True)
        for each in np.argsort(-counts)[:_SHAPES_MAX]:
            shape = shapes[each]
            fitting = left[shape > 0] // WEIGHT_DRIFT // shape[shape > 0]
            yield _weigh(left + shape * fitting.min(initial=counts[each]))

    def _weights_if_rebuilt(self, is_removed: Array) -> Array:
        """Return the weights of a new cluster in which the other nodes register in the same order."""
        rows = np.flatnonzero(self._exists & ~is_removed)
        rows = rows[np.argsort(self._inventory.fleet.serial[rows])]
        weights = np.zeros_like(self._weights)
        later = _weigh(self._capacity[rows].cumsum(axis=0))
        while (is_stale := _is_stale(weights, later)).any():
            later = later[is_stale.argmax() :]
            weights = later[0]
        return weights

    def _find_reach(self) -> Iterator[tuple[int, Array]]:
        """Yield each segment with a mask of those in which its work might have run."""
        segments = self._inventory.segments.decoded
        pools, models = np.array(segments, str).reshape(-1, 2).T
        is_mixed = np.array(["+" in each for each in models], np.bool_)
        for code, segment in enumerate(segments):
            reach = (pools == segment.pool) | ((segment, ROAMING) in self._traits)
            if not ((segment, ANY_MODEL) in self._traits or is_mixed[code]):
                reach &= (models == segment.gpu_model) | is_mixed
            yield code, reach

    @cached_property
    def grants(self) -> list[Grant] | None:
        """The allocations, oldest first, or None unless the history is short and complete."""
        reader = self._history.reader
        from_ms = self._history.start_ms
        writer = reader.fold.writer
        until_ms = reader.now_ms + 1
        limit = min(GRANTS_MAX, COMPARISONS_MAX // max(1, int(self._exists.sum())))
        (count,) = self._history.totals(("grants",), ()).get((), (0,))
        if count > limit or reader.complete_from_ms(from_ms, ENDED) > from_ms:
            return None
        frames = [reader.fold.allocations.history(), writer.ended_frame()]
        chunks = find_chunks(writer.store, ENDED, HISTORY_ROWS, from_ms, until_ms)
        count = sum(map(len, frames))
        while chunks and count <= limit:
            reader.check_deadline()
            frames.append(Frame.unpack(writer.store.get(chunks.pop())))
            count += len(frames[-1])
        if count > limit:
            return None
        return sorted(
            grant._replace(ended_ms=grant.ended_ms or until_ms)
            for frame in filter(len, frames)
            for grant in map(Grant, *map(frame.decode, Grant._fields))
        )

    @cached_property
    def _comparisons(self) -> _Comparisons:
        """The comparisons that weights decide: each of the two nodes has more of some kind."""
        inventory = self._inventory
        free = self._capacity.copy()
        rivals = [np.zeros(0, np.int64)]
        differences = [free[:0]]
        running: list[tuple[int, int, int, Array]] = []
        for number, grant in enumerate(self.grants or ()):
            if (row := inventory.fleet.row(grant.node_id)) < 0:
                continue
            while running and running[0][0] <= grant.granted_ms:
                _, _, freed, amounts = heapq.heappop(running)
                free[freed] += amounts
            demand = self._to_array(grant.demand)
            more = free - free[row]
            is_rival = self._reach[inventory.segment_of[row]][inventory.segment_of]
            is_rival &= inventory.fleet.is_ready & (free >= demand).all(axis=1)
            is_rival &= (more > 0).any(axis=1) & (more < 0).any(axis=1)
            rivals.append(np.flatnonzero(is_rival))
            differences.append(more[is_rival])
            free[row] -= demand
            heapq.heappush(running, (grant.ended_ms, number, row, demand))
        return _Comparisons(np.concatenate(rivals), np.concatenate(differences).astype(float))

    def _to_array(self, vector: Vector) -> Array:
        amounts = dict(vector)
        return np.array([amounts.get(kind, 0) for kind in self._kinds], np.int64)


def _weigh(totals: Array) -> Array:
    weights: Array = WEIGHT_UNIT // np.maximum(totals, 1) * (totals > 0)
    return weights


def _is_stale(old: Array, new: Array) -> Array:
    return np.asarray((abs(new - old) * WEIGHT_DRIFT > old).any(axis=-1))
