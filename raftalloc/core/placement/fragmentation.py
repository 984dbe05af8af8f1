"""Measure free GPU capacity that the typical workload cannot use.

This follows Weng et al., "Beware of Fragmentation" (FGD), USENIX ATC'23, section 3. The typical
workload is the most frequent demands among live allocations (`typical_shapes`). If a demand needs no
GPU or does not fit a node, all the node's free GPU capacity is fragmented. Otherwise only devices
with too little free are. A node's fragmentation is the frequency-weighted mean over the demands.

For example, a node's two devices have 300 and 1000 units free. Half of the workload needs 500
units, and the other half no GPU. The first half cannot use 300 units and the second cannot use
1300, so the fragmentation is 800.

Values are thousandths of a device times 2^20, since frequencies are 20-bit fractions. A node with
64 devices stays below 2^36.

A *shape* is one demand of the typical workload, and its *size* is the units that it needs per device.

`FragmentationModel.measure` is the formula. The scorers call `fragmentation_delta`, which is a node's
fragmentation after placing a member minus that before. The rest of the module avoids recomputing it:

    model.current                before, by row            until the row or the workload changes
    model.cache                  after, by demand and row  likewise
    capacity.fragmentation_memo  delta, within one gang    until the row gets another member

The first two describe the live state, so rows that a tentative placement has changed bypass them.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, NODE, Vector
from raftalloc.core.model.scheduling.placement_spec import TypicalDemand
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import split_gpu
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.state.allocations.demand_mix import SHAPES_MAX
from raftalloc.core.state.root import State

FREQUENCY_BITS = 20
_CACHE_VALUES_MAX = 1 << 22
"""Maximum number of cached int64 values: 32 MB per state."""
_AMOUNT_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
_KIND_MULTIPLIER = np.uint64(0xC2B2AE3D27D4EB4F)
"""Large odd constants that mix a demand's amounts and kinds into its hash."""
LEVEL_BITS = 10
"""Bits that hold a device's level, which is at most 1000."""


@dataclass(frozen=True, slots=True)
class _Shape:
    """A typical demand for GPUs.

    Attributes:
        frequency: Its fraction of the workload, times 2^20.
        units: The units that it needs of each of its `devices`.
        parts: Its other node resources, as `(index into FragmentationModel.columns, amount)`.
    """

    frequency: int
    units: int
    devices: int
    parts: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class _DemandCache:
    """Per-row results for one demand.

    Attributes:
        after: Fragmentation after placing a member.
        level: Free units, before placement, on the device that a fractional member would use.
        version: The row's change counter when the values were computed, or -1 if they never were.
    """

    after: Column
    level: Column
    version: Column


class FragmentationModel:
    """A compiled workload and the cached fragmentation of each node under it.

    Attributes:
        key: The `model_key` for which it was built.
        columns: The kind columns that GPU demands use, apart from the GPU itself.
        current: `(rows,)` each node's fragmentation, as of its change counter in `current_version`.
        cache: The results of placing a member, by demand.
    """

    def __init__(self, state: State) -> None:
        self.key = model_key(state)
        self._total_frequency = 0
        self._shapes: list[_Shape] = []
        self.columns = self._compile(state)
        units = [shape.units for shape in self._shapes]
        # Shapes of one size (units per device) can use the same devices, so they are counted once.
        # For units [250, 500, 500, 1000], the sizes are [250, 500, 1000], their first shapes
        # [0, 1, 3], and the shapes' size indexes [0, 1, 1, 2].
        sizes = list(dict.fromkeys(units))
        self._sizes = np.array(sizes, np.int32).reshape(-1, 1)
        self._first_shape_of_size = [units.index(size) for size in sizes]
        self._size_index_of_shape = [sizes.index(size) for size in units]
        # These two are (shapes, 1), to broadcast over rows.
        self._devices = np.array([[shape.devices] for shape in self._shapes], np.int32)
        self._frequency = np.array([[shape.frequency] for shape in self._shapes], np.int32)
        self._requested = _requested_amounts(self._shapes, len(self.columns))
        rows = len(state.fleet.is_node)
        self.current = np.zeros(rows, np.int64)
        self.current_version = np.full(rows, -1, np.int64)
        self.cache: dict[object, _DemandCache] = {}

    def _compile(self, state: State) -> list[int]:
        """Fill `_shapes`, sorted by size, and return the other kind columns that they use.

        Demands without a GPU count only toward `_total_frequency`.
        """
        shapes = state.demand_mix.shapes
        total = sum(shape.count for shape in shapes)
        column_indexes: dict[int, int] = {}
        for shape in shapes:
            frequency = (shape.count << FREQUENCY_BITS) // total
            self._total_frequency += frequency
            demand = dict(shape.demand)
            gpu = demand.pop(GPU, 0)
            if not gpu:
                continue
            parts = []
            for kind, amount in demand.items():
                if state.kinds.scope(kind) == NODE:
                    index = column_indexes.setdefault(state.kinds.column(kind), len(column_indexes))
                    parts.append((index, amount))
            units, devices = split_gpu(gpu)
            self._shapes.append(_Shape(frequency, units, devices, tuple(parts)))
        self._shapes.sort(key=lambda shape: shape.units)
        return list(column_indexes)

    def measure(self, free: Column, devices: Column) -> Column:
        """Return each row's fragmentation: free GPU capacity less the usable part.

        `free` is `(len(self.columns), rows)`, `devices` is `(devices, rows)` and the result is
        `(rows,)`. For each row it is

            free units * total frequency - sum over the shapes that fit of (usable units * frequency)

        where a shape's usable units are those on devices with at least its size free. In the
        module's example, that is 1300 * 1 - 1000 * 0.5 = 800.
        """
        work.spend(100 + devices.size // 8)
        # An overcommitted device counts as full.
        devices = np.maximum(devices, 0)
        fragmented: Column = devices.sum(axis=0) * self._total_frequency
        if not self._shapes:
            return fragmented
        # Everything but the final products fits in int32, which is faster.
        devices = devices.astype(np.int32)
        has_size = devices[:, None, :] >= self._sizes  # (devices, sizes, rows)
        device_counts = np.add.reduce(has_size, axis=0, dtype=np.int32)  # (sizes, rows)
        fits = device_counts[self._size_index_of_shape] >= self._devices  # (shapes, rows)
        # A shape must also fit the node's other resources, such as CPU and memory.
        for column, requested in zip(free, self._requested, strict=True):
            fits &= column >= requested
        # For each size and row, total the frequency of the shapes that fit and the units that they
        # can use. Multiply by the masks: `np.where` is slower on unpredictable ones.
        frequency = np.add.reduceat(
            fits * self._frequency, self._first_shape_of_size, axis=0, dtype=np.int64
        )
        usable = np.add.reduce(has_size * devices[:, None, :], axis=0, dtype=np.int32)
        fragmented -= (usable * frequency).sum(axis=0)
        return fragmented

    def cache_entry(self, demand: Demand) -> _DemandCache:
        """Return the cache entry for a demand, creating it if necessary."""
        key = (demand.node_parts, demand.gpu, demand.cards)
        cached = self.cache.get(key)
        if cached is None:
            rows = len(self.current)
            values_per_entry = 3 * rows
            if (len(self.cache) + 1) * values_per_entry > _CACHE_VALUES_MAX:
                self.cache.clear()
            cached = _DemandCache(
                after=np.zeros(rows, np.int64),
                level=np.zeros(rows, np.int64),
                version=np.full(rows, -1, np.int64),
            )
            self.cache[key] = cached
        return cached


def _requested_amounts(shapes: list[_Shape], columns: int) -> Column:
    """Return each shape's amounts as `(columns, shapes, 1)`.

    A kind that a shape does not use gets the lowest int64, so that even negative free capacity fits.
    """
    requested = np.full((columns, len(shapes), 1), np.iinfo(np.int64).min, np.int64)
    for number, shape in enumerate(shapes):
        for column, amount in shape.parts:
            requested[column, number] = amount
    return requested


def model_key(state: State) -> tuple[int, ...]:
    """Return a key that changes whenever the `FragmentationModel` must be rebuilt."""
    # The epoch identifies the typical workload. The rest are the dimensions of the fleet's arrays.
    return state.demand_mix.epoch, len(state.kinds), *state.fleet.device_free.shape


def get_fragmentation_model(state: State) -> FragmentationModel:
    """Return the cached model, rebuilding it if stale."""
    model = state.caches.fragmentation
    if not isinstance(model, FragmentationModel) or model.key != model_key(state):
        model = state.caches.fragmentation = FragmentationModel(state)
    return model


def fragmentation_delta(
    state: State, capacity: FreeCapacity, demand: Demand, rows: Column
) -> tuple[Column, Column]:
    """Return the fragmentation that a member adds, and the free units on its device.

    `rows` must be feasible. Both results are `(rows,)`, and the second is 0 unless the demand is
    for a fractional GPU.
    """
    memo = capacity.fragmentation_memo
    placed = capacity.members_by_node
    if memo is None or placed is None:  # Not a gang, or its first member.
        return _compute_delta(state, capacity, demand, rows)
    # While a gang is placed, a row changes only when it receives a member.
    key = (demand.node_parts, demand.gpu, demand.cards)
    if key not in memo:  # No member count equals -1, so all rows start stale.
        memo[key] = np.full((3, len(placed)), -1, np.int64)
    delta, level, placed_when_computed = memo[key]
    stale = rows[placed_when_computed[rows] != placed[rows]]
    if len(stale):
        delta[stale], level[stale] = _compute_delta(state, capacity, demand, stale)
        placed_when_computed[stale] = placed[stale]
    return delta[rows], level[rows]


def _compute_delta(
    state: State, capacity: FreeCapacity, demand: Demand, rows: Column
) -> tuple[Column, Column]:
    """Compute `fragmentation_delta` from the model's caches, refreshing their stale rows."""
    model = get_fragmentation_model(state)
    cached = model.cache_entry(demand)
    _refresh_after(state, model, cached, demand, rows)
    _refresh_current(state, model, rows)
    delta = cached.after[rows] - model.current[rows]
    level = cached.level[rows]
    modified = _modified_rows(state, capacity, rows)
    if modified is not None and modified.any():
        # Rows changed by a tentative plan must bypass the shared cache.
        modified_rows = rows[modified]
        after, level[modified] = _measure_after(state, model, capacity, demand, modified_rows)
        delta[modified] = after - _measure_current(model, capacity, modified_rows)
    return delta, level


def _refresh_after(
    state: State, model: FragmentationModel, cached: _DemandCache, demand: Demand, rows: Column
) -> None:
    """Recompute a demand's cache entry for the stale ones among `rows`, from the live state."""
    versions = state.fleet.matrix.row_versions
    stale = rows[cached.version[rows] < versions[rows]]
    if len(stale):
        after, level = _measure_after(state, model, FreeCapacity(state), demand, stale)
        cached.after[stale] = after
        cached.level[stale] = level
        cached.version[stale] = versions[stale]


def _refresh_current(state: State, model: FragmentationModel, rows: Column) -> None:
    """Recompute `model.current` for the stale ones among `rows`, from the live state."""
    versions = state.fleet.matrix.row_versions
    stale = rows[model.current_version[rows] < versions[rows]]
    if len(stale):
        model.current[stale] = _measure_current(model, FreeCapacity(state), stale)
        model.current_version[stale] = versions[stale]


def _modified_rows(state: State, capacity: FreeCapacity, rows: Column) -> Mask | None:
    """Return a `(rows,)` mask of rows that differ from the state, or None if not a copy."""
    fleet = state.fleet
    if capacity.free is fleet.matrix.free and capacity.device_free is fleet.device_free:
        return None
    differs: Mask = (capacity.free[rows] != fleet.matrix.free[rows]).any(axis=1)
    differs |= (capacity.device_free[rows] != fleet.device_free[rows]).any(axis=1)
    return differs


def least_fragmenting_device(
    state: State, capacity: FreeCapacity, row: int, demand: Demand, device_free: NDArray[np.int64]
) -> int:
    """Return the device on which a fractional GPU leaves the least fragmentation, or -1.

    `device_free` is what each device keeps free for the member's whole duration. Ties go to the
    fullest device, then the lowest number.
    """
    models = state.fleet.model_mask(*demand.cards)[row]
    matching = np.flatnonzero(models).tolist()
    candidates: list[int] = [device for device in matching if device_free[device] >= demand.gpu]
    if not candidates:
        return -1
    levels = capacity.device_free[row].tolist()
    if device_free.tolist() == levels:
        # Nothing is booked on these devices, so reuse the level cached during scoring.
        _, (level,) = fragmentation_delta(state, capacity, demand, np.array([row]))
        return next(device for device in candidates if levels[device] == level)
    # Measure one copy of the node per candidate, with the member on that device.
    model = get_fragmentation_model(state)
    free = _free_after(model, capacity, demand, np.full(len(candidates), row, np.int64))
    devices = np.repeat(capacity.device_free[row][:, None], len(candidates), axis=1)
    devices[candidates, np.arange(len(candidates))] -= demand.gpu
    costs = model.measure(free, devices).tolist()
    cost_by_device = dict(zip(candidates, costs, strict=True))
    return min(candidates, key=lambda device: (cost_by_device[device], levels[device]))


def _measure_current(model: FragmentationModel, capacity: FreeCapacity, rows: Column) -> Column:
    return model.measure(
        _gather_free(capacity, model.columns, rows), _gather_device_free(capacity, rows)
    )


def _gather_free(capacity: FreeCapacity, columns: Sequence[int], rows: Column) -> Column:
    """Gather free capacity as `(columns, rows)` from the column-major matrix."""
    free = np.empty((len(columns), len(rows)), np.int64)
    for index, column in enumerate(columns):
        capacity.free[:, column].take(rows, out=free[index])
    return free


def _gather_device_free(capacity: FreeCapacity, rows: Column) -> Column:
    """Gather free GPU units as `(devices, rows)`, since summing over axis 0 is faster."""
    return np.ascontiguousarray(capacity.device_free.take(rows, axis=0).T)


def _free_after(
    model: FragmentationModel, capacity: FreeCapacity, demand: Demand, rows: Column
) -> Column:
    """Return `_gather_free` for the model's columns, less one member."""
    requested = dict(demand.node_parts)
    free = _gather_free(capacity, model.columns, rows)
    for index, column in enumerate(model.columns):
        free[index] -= requested.get(column, 0)
    return free


def _measure_after(
    state: State, model: FragmentationModel, capacity: FreeCapacity, demand: Demand, rows: Column
) -> tuple[Column, Column]:
    """Return each row's fragmentation with one more member, and the level of the device that it takes.

    The level is 0 unless the member needs a fraction of a GPU.
    """
    free = _free_after(model, capacity, demand, rows)
    devices = _gather_device_free(capacity, rows)
    zeros = np.zeros(len(rows), np.int64)
    if not demand.gpu:
        return model.measure(free, devices), zeros
    models = np.ascontiguousarray(state.fleet.model_mask(*demand.cards).take(rows, axis=0).T)
    if demand.gpu < DEVICE_UNITS:
        return _measure_after_fraction(model, free, devices, models, demand.gpu)
    # Whole GPUs: take the first matching devices that are entirely free.
    whole = models & (devices == DEVICE_UNITS)
    taken = whole & (np.cumsum(whole, axis=0) <= demand.gpu // DEVICE_UNITS)
    return model.measure(free, np.where(taken, 0, devices)), zeros


def _measure_after_fraction(
    model: FragmentationModel, free: Column, devices: Column, models: Mask, gpu: int
) -> tuple[Column, Column]:
    """Return the lowest fragmentation over the devices that fit, and that device's level.

    `devices` and `models` are `(devices, rows)`. All rows are evaluated in one pass, and equally free
    devices are tried once.
    """
    # There is one trial for each row and distinct level that is high enough. For 400 units, a node
    # with levels 300, 600, 600 and 1000 has two: one device at 600, and the one at 1000.
    fits = models & (devices >= gpu)
    levels = np.sort(np.where(fits, devices, -1), axis=0)
    is_tried = levels >= 0
    is_tried[1:] &= levels[1:] != levels[:-1]
    sorted_positions, trial_rows = is_tried.nonzero()
    trial_levels = levels[sorted_positions, trial_rows]
    # Give each trial its own copy of its node, and charge the first device at the trial's level.
    # That device's model does not matter, because `measure` sees only levels.
    trial_devices = devices.take(trial_rows, axis=1)
    chosen_devices = (trial_devices == trial_levels).argmax(axis=0)
    trial_devices[chosen_devices, np.arange(len(trial_rows))] -= gpu
    costs = model.measure(free.take(trial_rows, axis=1), trial_devices)
    # With the level in the low bits, one minimum finds the lowest cost and then the fullest device.
    packed = np.full(levels.shape, np.iinfo(np.int64).max, np.int64)
    packed[sorted_positions, trial_rows] = (costs << LEVEL_BITS) | trial_levels
    best = packed.min(axis=0)
    level_mask = (1 << LEVEL_BITS) - 1
    return best >> LEVEL_BITS, best & level_mask


def typical_shapes(state: State) -> tuple[TypicalDemand, ...]:
    """Return the most frequent live demands, in descending order. O(live allocations).

    Demands are grouped by a 64-bit hash. A collision merges two demands, identically on every
    replica.
    """
    table = state.allocations.table
    # An unused row of the table has no kinds, and none from `high_water` on is in use.
    live = np.flatnonzero(table.columns["kind_count"][: table.high_water])
    kinds = table.columns["kinds"][live].astype(np.uint64)
    amounts = table.columns["amounts"][live].astype(np.uint64)
    hashes = np.zeros(len(live), np.uint64)
    for index in range(kinds.shape[1]):
        hashes = hashes * _AMOUNT_MULTIPLIER + amounts[:, index]
        hashes = hashes * _KIND_MULTIPLIER + kinds[:, index]
        hashes ^= hashes >> np.uint64(29)
    _, first_indexes, counts = np.unique(hashes, return_index=True, return_counts=True)
    example_rows = live[first_indexes]
    shapes = [
        TypicalDemand(_demand_of_allocation(state, row), count)
        for row, count in _most_frequent(example_rows.tolist(), counts.tolist())
    ]
    shapes.sort(key=lambda shape: (-shape.count, shape.demand))
    return tuple(shapes[:SHAPES_MAX])


def _most_frequent(rows: list[int], counts: list[int]) -> list[tuple[int, int]]:
    """Keep the top `SHAPES_MAX` counts and their ties, to avoid decoding the long tail."""
    top_counts = sorted(counts, reverse=True)[:SHAPES_MAX]
    threshold = min(top_counts, default=0)
    return [(row, count) for row, count in zip(rows, counts, strict=True) if count >= threshold]


def _demand_of_allocation(state: State, row: int) -> Vector:
    return tuple(
        (state.kinds.names[kind], amount) for kind, amount, _ in state.allocations.parts(row)
    )
