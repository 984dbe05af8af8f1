"""The fleet as the fold sees it: each node's use, and the requests that it suits."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.analytics.rollups.frames import Array, Names
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import (
    CORDONED,
    READY,
    Event,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    WeightsSet,
)
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE, PoolDeleted, PoolSet
from raftalloc.core.model.quantities import (
    DEVICE_UNITS,
    GPU,
    KINDS_MAX,
    NODE,
    PROVIDER,
    Vector,
    kind_scope,
)
from raftalloc.core.model.resources.custom_kinds import has_open_scope
from raftalloc.core.state.fleet.inventory import Fleet

InventoryEvent = (
    NodeRegistered | NodeStateChanged | NodeRemoved | PoolSet | PoolDeleted | WeightsSet
)
ANY: Final = "\n"
"""Stands for all pools or all GPU models. Names cannot contain control characters."""
_TEMPLATE_PREFIX: Final = "\t"
_DEPARTED_MAX: Final = 1_000
_MEMBERS_MAX: Final = 1 << 32
_ROW_ARRAYS: Final = ("allocated", "reserved", "segment_of", "ready_ms", "used_ms", "is_template")


class Segment(NamedTuple):
    """The nodes of one pool that have the same GPU models, joined by `+`."""

    pool: str
    gpu_model: str


class Series(NamedTuple):
    """One kind in the fleet, in a pool, or on a pool's GPUs of one model."""

    kind: str
    pool: str = ANY
    gpu_model: str = ANY

    @property
    def is_narrowest(self) -> bool:
        return (self.gpu_model if self.kind == GPU else self.pool) != ANY


def series_of(segment: Segment, kind: str) -> tuple[Series, ...]:
    """Return the series to which a segment's kind contributes, narrowest last."""
    wider = Series(kind), Series(kind, segment.pool)
    return (*wider, Series(kind, *segment)) if kind == GPU else wider


class Departure(NamedTuple):
    """A node that ran work and can no longer take it."""

    segment: Segment
    capacity: Vector
    used_ms: int


class Inventory:
    """Nodes, providers and the templates of elastic pools, as rows of the scheduler's own `Fleet`.

    Attributes:
        allocated: With `reserved`, the amounts by row and kind.
        segment_of: Each row's code in `segments`.
        ready_ms: The time from which each row has been in service as it is now.
        used_ms: The last time that its use changed.
        is_template: The rows that stand for an elastic pool's next node. They are never ready.
        weights: The weight of each kind in the scheduler's ranking of nodes.
    """

    def __init__(self) -> None:
        self.fleet = Fleet()
        self.fleet.enable_lenient_matching()
        self.fleet.enable_id_matching()
        self.fleet.enable_card_matching()
        self.kinds, self.segments = Names(), Names()
        self.pools: dict[str, PoolSet] = {}
        self.weights: Vector = ()
        self.departed: dict[str, Departure] = {}
        self._leaving: dict[str, None] = {}
        rows = len(self.fleet.is_node)
        self.allocated, self.reserved = np.zeros((2, rows, KINDS_MAX), np.int64)
        self.segment_of, self.ready_ms, self.used_ms = np.zeros((3, rows), np.int64)
        self.is_template = np.zeros(rows, np.bool_)

    def apply(self, at_ms: int, event: InventoryEvent) -> None:
        if isinstance(event, PoolSet | PoolDeleted):
            self._set_pool(at_ms, event)
        elif isinstance(event, WeightsSet):
            self.weights = event.weights
        elif isinstance(event, NodeRegistered):
            self._register(at_ms, event)
        elif (row := self.fleet.row(event.node_id)) < 0:
            return
        elif isinstance(event, NodeRemoved):
            self._leaving[event.node_id] = None  # The ends of its allocations are still batched.
        else:
            self.fleet.set_state(row, event.state, 0)
            self.ready_ms[row] = at_ms

    def drop_removed(self) -> None:
        for node_id in list(self._leaving):
            self._drop(node_id)

    def node(self, row: int) -> NodeRegistered:
        node = self.fleet.registered[row]
        assert node is not None, "fleet row has no registration event"
        return node

    def scope(self, kind: str) -> int:
        """Return `NODE` or `PROVIDER`. A custom kind has the scope of its present suppliers."""
        if has_open_scope(kind) and kind in self.kinds:
            offered = self.fleet.matrix.capacity[list(self.fleet.providers()), self.kinds[kind]]
            return PROVIDER if offered.any() else NODE
        return kind_scope(kind)

    def segment(self, row: int) -> Segment:
        segment: Segment = self.segments.decoded[self.segment_of[row]]
        return segment

    def mask(self, node_ids: Iterable[str]) -> Array:
        mask = np.zeros_like(self.is_template)
        mask[[row for row in map(self.fleet.row, node_ids) if row >= 0]] = True
        return mask

    def departure(self, row: int) -> Departure:
        return Departure(self.segment(row), self.node(row).capacity, int(self.used_ms[row]))

    def is_elastic(self, pool: str) -> bool:
        return pool in self.pools and bool(self.pools[pool].capacity)

    def addable(self) -> Array:
        """Return a mask of the rows of which copies can be added. An elastic pool adds its template."""
        mask: Array = np.ones_like(self.is_template)
        for pool in filter(self.is_elastic, self.pools):
            mask[list(self.fleet.members(pool))] = False
        mask |= self.is_template
        return mask

    def growth(self, pool: str) -> int:
        """Return the number of nodes that an elastic pool may still add."""
        rows = list(self.fleet.members(pool))
        nodes = int((self.fleet.is_node[rows] & ~self.is_template[rows]).sum())
        return max(0, self.pools[pool].max_nodes - nodes)

    def totals(self, amounts: Array) -> dict[Series, int]:
        """Add up amounts by row and kind into their series."""
        sums = np.zeros((len(self.kinds), len(self.segments)), np.int64)
        for column, kind_sums in enumerate(sums):
            np.add.at(kind_sums, self.segment_of, amounts[:, column])
        totals: dict[Series, int] = {}
        for column, segment in np.argwhere(sums).tolist():
            for series in series_of(self.segments.decoded[segment], self.kinds.decoded[column]):
                totals[series] = totals.get(series, 0) + sums.item(column, segment)
        return totals

    def in_service(self) -> dict[Series, int]:
        """Return the capacity of the ready nodes, and of those that elastic pools may add."""
        capacity = self.fleet.matrix.capacity
        totals = dict.fromkeys(self.totals(capacity), 0)
        totals |= self.totals(capacity * self.fleet.is_ready[:, None])
        for row in np.flatnonzero(self.is_template).tolist():
            segment = self.segment(row)
            for kind, amount in self.node(row).capacity:
                for series in series_of(segment, kind):
                    totals[series] = totals.get(series, 0) + amount * self.growth(segment.pool)
        return totals

    def open_to(self, path: Sequence[str]) -> Array:
        """Return a mask without the pools that are dedicated to other tenants."""
        pools = self.pools.values()
        admitted = [each.name for each in pools if any(map(path.__contains__, each.dedicated_to))]
        return self.fleet.access_mask(tuple(admitted))

    def accepted(self, need: Need, kind: str) -> Array:
        """Return a mask of the rows that may supply a kind to a request, whatever their size."""
        fleet = self.fleet
        if kind not in self.kinds:
            return np.zeros_like(fleet.is_node)
        mask: Array = fleet.matrix.capacity[:, self.kinds[kind]] > 0
        pool = (Constraint(POOL_ATTRIBUTE, IN, (need.pool,)),) if need.pool else ()
        if self.scope(kind) != NODE:
            mask &= self._chosen_providers(need, mask)
            own: Array = mask & fleet.constraint_mask(pool)
            return own if need.pool in self.pools and own.any() else mask
        mask &= fleet.constraint_mask(need.constraints + pool)
        mask &= fleet.count_untolerated_taints(need.tolerations) == 0
        if need.amount(GPU):
            mask &= fleet.model_mask(*need.cards).any(axis=1)
        return mask

    def _chosen_providers(self, need: Need, offering: Array) -> Array:
        """Apply a request's names and constraints, as `placement.providers` does."""
        choices = [self.mask(need.providers)]
        if all(self.scope(kind) != NODE for kind, _ in need.demand):
            choices.append(self.fleet.constraint_mask(need.constraints))
        for choice in choices:
            if (offering & choice).any():
                offering = offering & choice
        return offering

    def events(self) -> Iterator[Event]:
        """Yield the events that rebuild the pools and nodes."""
        yield WeightsSet(self.weights)
        yield from self.pools.values()
        for row in self.fleet.rows_in_order():
            if not self.is_template[row]:
                yield self.node(row)
                if not self.fleet.is_ready[row]:
                    yield NodeStateChanged(self.fleet.ids[row], self.fleet.states[row])

    def save(self) -> dict[str, Any]:
        """Return the state that `events` and the live allocations do not give."""
        times = zip(self.fleet.ids, self.ready_ms.tolist(), self.used_ms.tolist(), strict=False)
        return {"times": [each for each in times if each[0]], "departed": self.departed}

    def load(self, saved: Mapping[str, Any]) -> None:
        for node_id, ready_ms, used_ms in saved["times"]:
            row = self.fleet.row(node_id)
            self.ready_ms[row] = ready_ms
            self.used_ms[row] = used_ms
        for node_id, (segment, *rest) in saved["departed"].items():
            self.departed[node_id] = Departure(Segment(*segment), *rest)

    def _register(self, at_ms: int, event: NodeRegistered) -> int:
        fleet = self.fleet
        node_id = event.node_id
        event = replace(event, discovered=(), options=(), settings=())
        if node_id in self._leaving:
            if self.node(fleet.row(node_id)).provider == event.provider:
                del self._leaving[node_id]
                self.apply(at_ms, NodeStateChanged(node_id, READY))
            else:
                self._drop(node_id)
        pool = dict(event.attributes).get(POOL_ATTRIBUTE, "")
        segment = Segment(pool, "+".join(sorted(set(event.devices))))
        row = fleet.row(node_id)
        is_new = row < 0 or self.departure(row)[:2] != (segment, event.capacity)
        if is_new and row >= 0:
            self._record_departure(row)
        columns = {self.kinds[kind]: amount for kind, amount in event.capacity}
        if (added := len(self.kinds) - len(fleet.totals)) > 0:  # Former kinds keep their columns.
            fleet.totals += [0] * added
            self.allocated = np.pad(self.allocated, ((0, 0), (0, added)))
            self.reserved = np.pad(self.reserved, ((0, 0), (0, added)))
        row = fleet.register(event, columns, len(self.kinds))
        if added := len(fleet.is_node) - len(self.used_ms):
            for name in _ROW_ARRAYS:
                array = getattr(self, name)
                setattr(self, name, np.pad(array, ((0, added), (0, 0))[: array.ndim]))
        if is_new:
            self.segment_of[row] = self.segments[segment]
            self.ready_ms[row] = at_ms
            before = self.departed.get(node_id)
            if before and before.segment == segment and covers(event.capacity, before.capacity):
                self.used_ms[row] = max(self.used_ms[row], self.departed.pop(node_id).used_ms)
        return row

    def _set_pool(self, at_ms: int, event: PoolSet | PoolDeleted) -> None:
        name = event.name
        template_id = _TEMPLATE_PREFIX + event.name
        if self.is_elastic(name):
            self._drop(template_id)
        self.pools.pop(name, None)
        self.fleet.set_dedicated(
            name, is_dedicated=isinstance(event, PoolSet) and bool(event.dedicated_to)
        )
        if isinstance(event, PoolSet):
            self.pools[name] = event
            if event.capacity:
                attributes = (*event.attributes, (POOL_ATTRIBUTE, name))
                row = self._register(
                    at_ms,
                    NodeRegistered(
                        template_id, False, event.capacity, event.devices, attributes, static=True
                    ),
                )
                self.fleet.set_state(row, CORDONED, 0)
                self.is_template[row] = True

    def _drop(self, node_id: str) -> None:
        self._leaving.pop(node_id, None)
        row = self.fleet.row(node_id)
        self._record_departure(row)
        self.fleet.remove(row)
        for name in _ROW_ARRAYS:
            getattr(self, name)[row] = 0

    def _record_departure(self, row: int) -> None:
        fleet = self.fleet
        is_machine = fleet.is_node[row] and self.node(row).capacity
        if self.used_ms[row] and is_machine and not self.is_elastic(fleet.pool(row)):
            self.departed[fleet.ids[row]] = self.departure(row)
            if len(self.departed) > _DEPARTED_MAX:
                del self.departed[next(iter(self.departed))]


def covers(capacity: Vector, other: Vector) -> bool:
    amounts = dict(capacity)
    return all(amounts.get(kind, 0) >= amount for kind, amount in other)


class Candidates:
    """The rows that could hold the part of a request that includes one kind, if they were empty.

    That part is all of its node kinds, or a single provider kind.

    Attributes:
        capacity: With `unallocated` and `free`, the usable amounts by candidate and by `kinds`.
    """

    def __init__(self, inventory: Inventory, need: Need, kind: str, allowed: Array) -> None:
        self._inventory = inventory
        fleet = inventory.fleet
        parts = {name: amount for name, amount in need.demand if inventory.scope(name) == NODE}
        parts = parts if inventory.scope(kind) == NODE else {}
        parts[kind] = need.amount(kind)
        self.kinds, self.amounts = list(parts), np.maximum(list(parts.values()), 1)
        is_supplied = all(name in inventory.kinds for name in parts)
        rows = np.flatnonzero(inventory.accepted(need, kind) & allowed & is_supplied)
        columns = [inventory.kinds.get(name, 0) for name in parts]
        cells = rows[:, None], columns
        capacity = fleet.matrix.capacity[cells]
        unallocated = capacity - inventory.allocated[cells]
        free = unallocated - inventory.reserved[cells]
        if GPU in parts:
            devices = fleet.model_mask(*need.cards)[rows].sum(axis=1)
            capacity[:, self.kinds.index(GPU)] = devices * DEVICE_UNITS
        fits = self.members(capacity) > 0
        self.rows, self.capacity = rows[fits], capacity[fits]
        self.unallocated = np.clip(unallocated[fits], 0, self.capacity)
        self.free = np.clip(free[fits], 0, self.capacity)
        self.is_ready = fleet.is_ready[self.rows]
        self.is_template = inventory.is_template[self.rows]

    def members(self, amounts: Array) -> Array:
        """Return the number of members that fit in each row of amounts."""
        members: Array = (amounts // self.amounts).min(axis=1, initial=_MEMBERS_MAX)
        return members

    def ranked(self) -> Array:
        """Return the rows, the best to add more of first: in service, no needless GPUs, most members."""
        fleet = self._inventory.fleet
        wastes_gpus = fleet.model_mask(())[self.rows, 0] & (GPU not in self.kinds)
        is_retired = ~(self.is_ready | self.is_template)
        members = self.members(self.capacity)
        keys = fleet.serial[self.rows], self.is_template, -members, wastes_gpus, is_retired
        rows: Array = self.rows[np.lexsort(keys)]
        return rows
