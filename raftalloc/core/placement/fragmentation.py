"""Measure free GPU capacity that the typical workload cannot use.

This follows Weng et al., "Beware of Fragmentation" (FGD), USENIX ATC'23, section 3. The typical
workload is the most frequent demands among live allocations. If a demand needs no GPU or does not
fit a node, all the node's free GPU capacity is fragmented. Otherwise only devices with too little
free are. A node's fragmentation is the frequency-weighted mean over the demands.

Values are thousandths of a device times 2^20, since frequencies are 20-bit fractions. A node with
64 devices stays below 2^36.

Results are cached per row until the row or the workload changes, so a repeated demand recomputes
only changed rows. A cold decision takes about 50 NumPy operations over the nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.placement_spec import Typical
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, NODE, Vector, scope_of
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.state.demand_mix import SHAPES_MAX
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State

FREQUENCY_BITS = 20
_KEPT_MAX = 1 << 22
"""Maximum number of cached int64 values: 32 MB per state."""
_PRIMES = (0x9E3779B97F4A7C15, 0xC2B2AE3D27D4EB4F)


@dataclass(frozen=True, slots=True)
class _Shape:
    """A typical demand: frequency, units per device, device count and other resources."""

    frequency: int
    units: int
    devices: int
    parts: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class _Kept:
    """Per-row results for one demand.

    Attributes:
        after: Fragmentation after placing a member.
        level: Free units on the device that the member would use.
        version: The row's change counter when the values were computed.
    """

    after: Column
    level: Column
    seen: Column


class Fragments:
    """A compiled workload and the cached fragmentation of each node under it."""

    def __init__(self, state: State) -> None:
        self.key = key_of(state)
        self._always = 0
        self._shapes: list[_Shape] = []
        self.columns = self._compile(state)
        units = [shape.units for shape in self._shapes]
        levels = list(dict.fromkeys(units))
        # Distinct units per device, (levels, 1), and the first shape of each level, (levels,).
        self._units = np.array(levels, np.int32).reshape(-1, 1)
        self._begin = [units.index(level) for level in levels]
        # `_level` is (shapes,); the next two are (shapes, 1).
        self._level = [levels.index(each) for each in units]
        self._devices = np.array([[shape.devices] for shape in self._shapes], np.int32)
        self._frequency = np.array([[shape.frequency] for shape in self._shapes], np.int32)
        self._asked = _asked(self._shapes, len(self.columns))
        rows = len(state.fleet.is_node)
        self.now = np.zeros(rows, np.int64)
        self.now_seen = np.full(rows, -1, np.int64)
        self.kept: dict[object, _Kept] = {}

    def _compile(self, state: State) -> list[int]:
        """Sort the GPU demands by units per device and return the other columns they use."""
        shapes = state.workload.shapes
        total = sum(shape.count for shape in shapes)
        place: dict[int, int] = {}
        for shape in shapes:
            frequency = (shape.count << FREQUENCY_BITS) // total
            self._always += frequency
            demand = dict(shape.demand)
            gpu = demand.pop(GPU, 0)
            if not gpu:
                continue
            on_node = [(state.kinds.column(k), a) for k, a in demand.items() if scope_of(k) == NODE]
            local = tuple((place.setdefault(column, len(place)), a) for column, a in on_node)
            units, devices = (gpu, 1) if gpu < DEVICE_UNITS else (DEVICE_UNITS, gpu // DEVICE_UNITS)
            self._shapes.append(_Shape(frequency, units, devices, local))
        self._shapes.sort(key=lambda shape: shape.units)
        return list(place)

    def amount(self, free: Column, devices: Column) -> Column:
        """Return each row's fragmentation: free GPU capacity less the usable part.

        `free` is `(len(self.columns), rows)`, `devices` is `(devices, rows)` and the result is
        `(rows,)`.
        """
        devices = np.maximum(devices, 0)
        fragments: Column = devices.sum(axis=0) * self._always
        if not self._shapes:
            return fragments
        # Everything but the final products fits in int32, which is faster.
        devices = devices.astype(np.int32)
        large = devices[:, None, :] >= self._units
        fits = np.add.reduce(large, axis=0, dtype=np.int32)[self._level] >= self._devices
        for column, asked in zip(free, self._asked, strict=True):
            fits &= column >= asked
        # Multiply by the mask: `np.where` is slower on unpredictable masks.
        often = np.add.reduceat(fits * self._frequency, self._begin, axis=0, dtype=np.int64)
        could = np.add.reduce(large * devices[:, None, :], axis=0, dtype=np.int32)
        fragments -= (could * often).sum(axis=0)
        return fragments

    def keep(self, ask: Ask) -> _Kept:
        """Return the cache entry for a demand, creating it if necessary."""
        key = (ask.node_parts, ask.gpu, ask.models)
        kept = self.kept.get(key)
        if kept is None:
            rows = len(self.now)
            if (len(self.kept) + 1) * rows * 3 > _KEPT_MAX:
                self.kept.clear()
            zeros = np.zeros(rows, np.int64)
            kept = self.kept[key] = _Kept(zeros, zeros.copy(), np.full(rows, -1, np.int64))
        return kept


def _asked(shapes: list[_Shape], columns: int) -> Column:
    """Return the amount each shape requests, as `(columns, shapes, 1)`."""
    asked = np.full((columns, len(shapes), 1), np.iinfo(np.int64).min, np.int64)
    for number, shape in enumerate(shapes):
        for column, amount in shape.parts:
            asked[column, number] = amount
    return asked


def key_of(state: State) -> tuple[int, ...]:
    """Return a key that changes whenever the `FragmentationModel` must be rebuilt."""
    return state.workload.epoch, len(state.kinds), *state.fleet.device_free.shape


def fragments_of(state: State) -> Fragments:
    """Return the cached model, rebuilding it if stale."""
    fragments = state.fragments
    if not isinstance(fragments, Fragments) or fragments.key != key_of(state):
        fragments = state.fragments = Fragments(state)
    return fragments


def fragments_more(state: State, room: Room, ask: Ask, rows: Column) -> tuple[Column, Column]:
    """Return the fragmentation that a member adds, and the free units on its device.

    `rows` must be feasible. Both results are `(rows,)`, and the second is 0 unless the demand is
    for a fractional GPU.
    """
    fragments, changed = fragments_of(state), state.fleet.matrix.changed
    kept = fragments.keep(ask)
    stale = rows[kept.seen[rows] < changed[rows]]
    if len(stale):
        after, kept.level[stale] = _after(state, fragments, Room(state), ask, stale)
        kept.after[stale] = after
        kept.seen[stale] = changed[stale]
    stale = rows[fragments.now_seen[rows] < changed[rows]]
    if len(stale):
        fragments.now[stale] = _now(fragments, Room(state), stale)
        fragments.now_seen[stale] = changed[stale]
    more, level = kept.after[rows] - fragments.now[rows], kept.level[rows]
    own = _differs(state, room, rows)
    if own is not None and own.any():
        # Rows changed by a tentative plan must bypass the shared cache.
        theirs = rows[own]
        after, level[own] = _after(state, fragments, room, ask, theirs)
        more[own] = after - _now(fragments, room, theirs)
    return more, level


def _differs(state: State, room: Room, rows: Column) -> Mask | None:
    """Return a `(rows,)` mask of rows that differ from the state, or None if not a copy."""
    fleet = state.fleet
    if room.free is fleet.matrix.free and room.device_free is fleet.device_free:
        return None
    differs: Mask = (room.free[rows] != fleet.matrix.free[rows]).any(axis=1)
    differs |= (room.device_free[rows] != fleet.device_free[rows]).any(axis=1)
    return differs


def least_fragmenting(
    state: State, room: Room, row: int, ask: Ask, device_free: NDArray[np.int64]
) -> int:
    """Return the device on which a fractional GPU leaves the least fragmentation, or -1.

    Ties go to the fullest device, then the lowest number.
    """
    models = state.fleet.model_mask(ask.models)[row]
    fits = [d for d in np.flatnonzero(models).tolist() if device_free[d] >= ask.gpu]
    if not fits:
        return -1
    levels = room.device_free[row].tolist()
    if device_free.tolist() == levels:
        # Nothing is booked on these devices, so reuse the level cached during scoring.
        _, (level,) = fragments_more(state, room, ask, np.array([row]))
        return next(device for device in fits if levels[device] == level)
    fragments = fragments_of(state)
    free = _free_after(fragments, room, ask, np.full(len(fits), row, np.int64))
    devices = np.repeat(room.device_free[row][:, None], len(fits), axis=1)
    devices[fits, np.arange(len(fits))] -= ask.gpu
    left = fragments.amount(free, devices).tolist()
    return fits[min(range(len(fits)), key=lambda at: (left[at], levels[fits[at]]))]


def _now(fragments: Fragments, room: Room, rows: Column) -> Column:
    return fragments.amount(_columns(room, fragments.columns, rows), _devices(room, rows))


def _columns(room: Room, columns: Sequence[int], rows: Column) -> Column:
    """Gather free capacity as `(columns, rows)` from the column-major matrix."""
    free = np.empty((len(columns), len(rows)), np.int64)
    for place, column in enumerate(columns):
        room.free[:, column].take(rows, out=free[place])
    return free


def _devices(room: Room, rows: Column) -> Column:
    """Gather free GPU units as `(devices, rows)`, since summing over axis 0 is faster."""
    return np.ascontiguousarray(room.device_free.take(rows, axis=0).T)


def _free_after(fragments: Fragments, room: Room, ask: Ask, rows: Column) -> Column:
    asked = dict(ask.node_parts)
    free = _columns(room, fragments.columns, rows)
    for place, column in enumerate(fragments.columns):
        free[place] -= asked.get(column, 0)
    return free


def _after(
    state: State, fragments: Fragments, room: Room, ask: Ask, rows: Column
) -> tuple[Column, Column]:
    free, devices = _free_after(fragments, room, ask, rows), _devices(room, rows)
    none = np.zeros(len(rows), np.int64)
    if not ask.gpu:
        return fragments.amount(free, devices), none
    models = np.ascontiguousarray(state.fleet.model_mask(ask.models).take(rows, axis=0).T)
    if ask.gpu < DEVICE_UNITS:
        return _after_share(fragments, free, devices, models, ask.gpu)
    whole = models & (devices == DEVICE_UNITS)
    taken = whole & (np.cumsum(whole, axis=0) <= ask.gpu // DEVICE_UNITS)
    return fragments.amount(free, np.where(taken, 0, devices)), none


def _after_share(
    fragments: Fragments, free: Column, devices: Column, models: Mask, gpu: int
) -> tuple[Column, Column]:
    """Return the lowest fragmentation over the devices that fit, and that device's level.

    All rows are evaluated in one pass, and equally free devices are tried once.
    """
    levels = np.sort(np.where(models & (devices >= gpu), devices, -1), axis=0)
    tried = levels >= 0
    tried[1:] &= levels[1:] != levels[:-1]
    places, rows = tried.nonzero()
    level = levels[places, rows]
    after = devices.take(rows, axis=1)
    taken = (after == level).argmax(axis=0)
    after[taken, np.arange(len(rows))] -= gpu
    # Pack the level (at most 1000) into the low ten bits.
    found = np.full(levels.shape, np.iinfo(np.int64).max, np.int64)
    found[places, rows] = (fragments.amount(free.take(rows, axis=1), after) << 10) | level
    best = found.min(axis=0)
    return best >> 10, best & 1023


def typical_shapes(state: State) -> tuple[Typical, ...]:
    """Return the most frequent live demands, in descending order. O(live allocations).

    Demands are grouped by a 64-bit hash. A collision merges two demands, identically on every
    replica.
    """
    table = state.leases.table
    live = np.flatnonzero(table.columns["kind_count"][: table.high])
    kinds = table.columns["kinds"][live].astype(np.uint64)
    amounts = table.columns["amounts"][live].astype(np.uint64)
    mixed = np.zeros(len(live), np.uint64)
    for place in range(kinds.shape[1]):
        mixed = mixed * np.uint64(_PRIMES[0]) + amounts[:, place]
        mixed = mixed * np.uint64(_PRIMES[1]) + kinds[:, place]
        mixed ^= mixed >> np.uint64(29)
    _, first, counts = np.unique(mixed, return_index=True, return_counts=True)
    shapes = [
        Typical(_demand(state, int(live[at])), count)
        for at, count in _most(first.tolist(), counts.tolist())
    ]
    return tuple(sorted(shapes, key=lambda shape: (-shape.count, shape.demand))[:SHAPES_MAX])


def _most(first: list[int], counts: list[int]) -> list[tuple[int, int]]:
    """Keep the top `SHAPES_MAX` counts and their ties, to avoid decoding the long tail."""
    least = sorted(counts, reverse=True)[:SHAPES_MAX][-1:] or [0]
    return [(at, count) for at, count in zip(first, counts, strict=True) if count >= least[0]]


def _demand(state: State, row: int) -> Vector:
    return tuple((state.kinds.names[kind], amount) for kind, amount, _ in state.leases.parts(row))
