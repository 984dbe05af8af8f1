"""Nodes and providers, with their states, GPUs and attributes.

Each is a row of the capacity matrix. A single node supplies all of an allocation's node-scoped
kinds; providers supply their kinds cluster-wide. Rows are reused, so placement breaks ties by
`serial`, the permanent order of first registration.

GPUs are tracked in (rows, devices) arrays, with 1000 units per device and none for an absent one.
A cordoned GPU has none either, and `model_mask` leaves it out. The matrix still counts it, because its
allocations would otherwise use up the node's other GPUs.

Row masks that many requests share are derived caches. A registration updates its row in those for
constraints and GPU models, and drops the others. `eligible_mask` combines a node's state with:

- `constraint_mask`: its attributes match the request.
- `count_untolerated_taints`: it has no hard taint that the request does not tolerate. A soft
  taint only makes a node less preferred.
- `access_mask`: it is not in a dedicated pool, unless the request's quota is admitted to that pool.
"""

from array import array
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.encoding.fields import select_strings
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import (
    CORDONED,
    DRAINING,
    LOST,
    READY,
    NodeRegistered,
    NodeThrottled,
)
from raftalloc.core.model.fleet.attribute_keys import HOSTNAME_KEY, NODE_ID_KEY
from raftalloc.core.model.fleet.card_cordons import CardCordoned
from raftalloc.core.model.fleet.cards import CardsWatched, WithheldCard
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.fleet.pools import ACTIVE, IDLE, POOL_ATTRIBUTE, PoolNodeChanged
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN, KINDS_MAX, Vector
from raftalloc.core.model.resources.card_constraints import (
    Constraints,
    card_satisfies,
    node_satisfies,
    size_constraints,
)
from raftalloc.core.model.resources.card_memory import node_gigabytes, suits, to_mib
from raftalloc.core.model.scheduling.constraints import satisfies
from raftalloc.core.model.scheduling.placement_spec import Toleration
from raftalloc.core.state.fleet.card_cordons import CardCordons, match_cordons
from raftalloc.core.state.fleet.locations import LocationCache
from raftalloc.core.state.fleet.matrix import Matrix, exact_sum
from raftalloc.core.state.fleet.node_filters import NodeFilters
from raftalloc.core.state.fleet.node_index import NodeIndex
from raftalloc.core.state.fleet.node_load import LoadReports

_DEVICES_MIN = 8
_MASKS_MAX = 512
"""Size at which each mask cache is cleared."""

type Cards = tuple[tuple[str, ...], tuple[int, ...], tuple[Constraint, ...]]
"""The acceptable models and sizes of GPUs, as arguments of `Fleet.model_mask`."""


class Fleet:
    """All nodes and providers. Lists and arrays are indexed by row; an unused row has an empty ID.

    Attributes:
        matrix: The capacity, used, held and free amounts, by row and kind.
        filters: Cached node filters, cleared when a node's eligibility may have changed.
        throttled: The event that throttled each row whose measured load is too high.
        card_watches: The valid report of each row's GPUs. Its withheld units count as held.
        card_cordons: The cordons of each row that has any.
        drains: The latest attempt of each drain that will be retried.
        lost_ms: When each lost row was lost, including cordoned and draining ones. Empty without the
            rule `lost_node_tracking`.
        registered: Each row's latest registration.
        states: Each row's state, such as `READY` or `LOST`.
        deadlines_ms: Each row's drain deadline or the end of its maintenance, or 0.
        timed_drains: The draining rows that have a deadline. Derived.
        allocations: The number of allocations on each row.
        serials: Each row's place in the order of registration. `serial` is the same as an array.
        device_held: The GPU units that are set aside but not allocated. Neither they nor `device_used`
            are part of `device_free`.
        device_mib: The memory of each GPU, or 0 if it is unknown.
        is_node: False for providers and unused rows.
        is_elastic: Whether the autoscaler would remove a node if it were idle.
        totals: The fleet's capacity by kind column.
        version: Incremented when a row is registered, removed or changes state.
    """

    def __init__(self) -> None:
        self.matrix = Matrix()
        self.node_index = NodeIndex()
        self.filters = NodeFilters()
        self.load_reports = LoadReports()
        self.throttled: dict[int, NodeThrottled] = {}
        self.card_watches: dict[int, CardsWatched] = {}
        self.card_cordons: dict[int, CardCordons] = {}
        self.drains: dict[int, DrainTried] = {}
        self.lost_ms: dict[int, int] = {}
        self.ids: list[str] = []
        self.locations = LocationCache(self.ids_for_rows)
        self.registered: list[NodeRegistered | None] = []
        self.states: list[int] = []
        self.deadlines_ms: list[int] = []
        self.timed_drains: dict[int, None] = {}
        self.allocations = array("q")
        self.serials: list[int] = []
        self.free_rows: list[int] = []
        self.next_serial = 1
        self.node_count = 0
        self.provider_count = 0
        # The arrays have spare rows, so they can be longer than the lists.
        rows = len(self.matrix.score)
        self.device_used = np.zeros((rows, _DEVICES_MIN), np.int64)
        self.device_held = np.zeros((rows, _DEVICES_MIN), np.int64)
        self.device_free = np.zeros((rows, _DEVICES_MIN), np.int64)
        self.device_mib = np.zeros((rows, _DEVICES_MIN), np.int64)
        self.is_node = np.zeros(rows, np.bool_)
        self.is_ready = np.zeros(rows, np.bool_)
        self.is_throttled = np.zeros(rows, np.bool_)
        self.is_elastic = np.zeros(rows, np.bool_)
        self.serial = np.zeros(rows, np.int64)
        self.totals = [0] * KINDS_MAX
        self.models = Counter[str]()  # The number of installed GPUs of each model.
        self.version = 0
        self._lenient_matching = False
        self._matches_ids = False
        self._matches_cards = False
        self._rows: dict[str, int] = {}
        self._attributes: list[dict[str, str]] = []
        self._providers: list[int] = []
        self._constraint_masks: dict[tuple[Constraint, ...], Mask] = {}
        self._model_masks: dict[Cards, Mask] = {}
        self._uncordoned_masks: dict[Cards, Mask] = {}
        self._eligible_masks: dict[Hashable, Mask] = {}
        self._members: dict[str, dict[int, None]] = {}  # Rows by pool name.
        self._hosts: dict[str, dict[int, None]] = {}  # Rows by host name.
        self._dedicated: dict[str, None] = {}  # Names of the dedicated pools.
        self._access_masks: dict[tuple[str, ...], Mask] = {}
        # The rows with hard taints under False, and those with soft taints under True.
        self._tainted: dict[bool, dict[int, None]] = {False: {}, True: {}}
        self._taint_counts: dict[tuple[bool, tuple[Toleration, ...]], Column] = {}
        self._domains: dict[str, Column] = {}

    # Queries.

    def row(self, node_id: str) -> int:
        """Return the row of a node or provider, or -1."""
        return self._rows.get(node_id, -1)

    def find(self, node_id: str) -> NodeRegistered | None:
        row = self.row(node_id)
        return self.registered[row] if row >= 0 else None

    def allocated_devices(self, node_id: str) -> list[int]:
        """Return the numbers of a registered node's devices that have an allocation."""
        used = self.device_used[self._rows[node_id]].tolist()
        return [device for device, units in enumerate(used) if units]

    def withheld_cards(self, row: int) -> tuple[WithheldCard, ...]:
        watch = self.card_watches.get(row)
        return watch.withheld if watch else ()

    def withheld_units(self, row: int, device: int) -> int:
        return sum(card.units for card in self.withheld_cards(row) if card.device == device)

    def withheld_amounts(self, rows: Column, column: int) -> Column:
        """Return the part of `matrix.held[rows, column]` that is withheld, and not reserved."""
        amounts = np.zeros(len(self.is_node), np.int64)
        for row, watch in work.counted(
            self.card_watches.items() if column == GPU_COLUMN else (), 1
        ):
            amounts[row] = sum(card.units for card in watch.withheld)
        return amounts[rows]

    def cordoned_devices(self, row: int) -> tuple[int, ...]:
        cordons = self.card_cordons.get(row)
        return cordons.devices if cordons else ()

    def closed_devices(self, row: int) -> list[int]:
        """Return the GPUs that are out of service, because they are cordoned or withheld."""
        withheld = (card.device for card in self.withheld_cards(row))
        return sorted(dict.fromkeys((*self.cordoned_devices(row), *withheld)))

    def count_closed_devices(self) -> int:
        rows = [row for row, watch in self.card_watches.items() if watch.withheld]
        return sum(
            len(self.closed_devices(row)) for row in dict.fromkeys((*rows, *self.card_cordons))
        )

    def unallocated_amounts(self, rows: Column, column: int) -> tuple[Column, Column, Column]:
        """Return the amounts that are reserved, on GPUs out of service, and free, as views show them."""
        withheld = self.withheld_amounts(rows, column)
        cordoned = self.cordoned_amounts(rows, column)
        held, free = self.matrix.held[rows, column], self.matrix.free[rows, column]
        return held - withheld, withheld + cordoned, free - cordoned

    def cordoned_amounts(self, rows: Column, column: int) -> Column:
        """Return the part of `matrix.free[rows, column]` that is on cordoned GPUs."""
        amounts = np.zeros(len(self.is_node), np.int64)
        cordoned = self.card_cordons.items() if column == GPU_COLUMN else ()
        for row, cordons in work.counted(cordoned, 3):
            vacant = DEVICE_UNITS + self.device_free[row, list(cordons.devices)]
            amounts[row] = np.maximum(vacant, 0).sum()
        return amounts[rows]

    def ids_for_rows(self, rows: list[int]) -> Sequence[str]:
        """Return the ID of each row, with an empty string for -1."""
        if -1 in rows:
            return [self.ids[row] if row >= 0 else "" for row in rows]
        return select_strings(self.ids, rows)

    def rows_in_order(self) -> list[int]:
        """Return the occupied rows in registration order."""
        return sorted(self._rows.values(), key=self.serials.__getitem__)

    def providers(self) -> Sequence[int]:
        """Return the provider rows in registration order."""
        return self._providers

    def constraint_mask(self, constraints: tuple[Constraint, ...]) -> Mask:
        """Return a (rows,) mask of the nodes and providers that satisfy all constraints."""
        mask = self._constraint_masks.get(constraints)
        if mask is None:
            if len(self._constraint_masks) >= _MASKS_MAX:
                self._constraint_masks.clear()
            mask = np.zeros(len(self.is_node), np.bool_)
            for row in work.counted(self._rows_to_match(constraints), 2):
                mask[row] = self._satisfies(row, constraints)
            self._constraint_masks[constraints] = mask
        return mask

    def _rows_to_match(self, constraints: tuple[Constraint, ...]) -> Iterable[int]:
        """Return the rows of the hosts or pools that the constraints name, or else all rows."""
        for constraint in constraints:
            if constraint.key == HOSTNAME_KEY and constraint.operator == IN:
                return [row for name in constraint.values for row in self._hosts.get(name, ())]
            names_pools = constraint.key == POOL_ATTRIBUTE and constraint.operator == IN
            # `_members` has no entry for an empty pool name, so such a value needs the full scan.
            if names_pools and all(constraint.values):
                return [row for pool in constraint.values for row in self.members(pool)]
        return self._rows.values()

    def model_mask(
        self, models: tuple[str, ...], card_range: tuple[int, ...] = (), sizes: Constraints = ()
    ) -> Mask:
        """Return the GPUs of `installed_mask` that take new work."""
        if not self.card_cordons:
            return self.installed_mask(models, card_range, sizes)
        mask = self._uncordoned_masks.get((models, card_range, sizes))
        if mask is None:
            if len(self._uncordoned_masks) >= _MASKS_MAX:
                self._uncordoned_masks.clear()
            mask = self.installed_mask(models, card_range, sizes).copy()
            for row, cordons in work.counted(self.card_cordons.items(), 2):
                mask[row, list(cordons.devices)] = False
            self._uncordoned_masks[models, card_range, sizes] = mask
        return mask

    def installed_mask(
        self, models: tuple[str, ...], card_range: tuple[int, ...] = (), sizes: Constraints = ()
    ) -> Mask:
        """Return a (rows, devices) mask of the GPUs of these models and sizes. Empty means any.

        `sizes` is a result of `size_constraints`.
        """
        mask = self._model_masks.get((models, card_range, sizes))
        if mask is None:
            if len(self._model_masks) >= _MASKS_MAX:
                self._model_masks.clear()
            if card_range:
                least, most = card_range
                is_in_range = (self.device_mib >= least) & (self.device_mib <= most)
                mask = self.installed_mask(models, sizes=sizes) & is_in_range
            else:
                mask = np.zeros(self.device_free.shape, np.bool_)
                work.spend(10 * len(self._rows) if sizes else 0)
                for row in self._rows.values():
                    self._update_model_mask(mask, row, (models, (), sizes))
            self._model_masks[models, card_range, sizes] = mask
        return mask

    def size_constraints(self, constraints: Constraints) -> Constraints:
        """Return the constraints that each card must satisfy under the current rules."""
        return size_constraints(constraints) if self._matches_cards else ()

    def eligible_mask(
        self,
        constraints: tuple[Constraint, ...],
        tolerations: tuple[Toleration, ...],
        admitted: tuple[str, ...] = (),
    ) -> Mask:
        """Return a read-only (rows,) mask of ready, matching nodes with no untolerated taint.

        Of the dedicated pools, it includes only those in `admitted`.
        """
        mask = self._eligible_masks.get((constraints, tolerations, admitted))
        if mask is None:
            if len(self._eligible_masks) >= _MASKS_MAX:
                self._eligible_masks.clear()
            mask = self.is_node & self.is_ready & (self.count_untolerated_taints(tolerations) == 0)
            if constraints:
                mask &= self.constraint_mask(constraints)
            if self._dedicated:
                mask &= self.access_mask(admitted)
            mask.flags.writeable = False
            self._eligible_masks[constraints, tolerations, admitted] = mask
        return mask

    def access_mask(self, admitted: tuple[str, ...]) -> Mask:
        """Return a (rows,) mask without the members of dedicated pools other than `admitted`."""
        mask = self._access_masks.get(admitted)
        if mask is None:
            if len(self._access_masks) >= _MASKS_MAX:
                self._access_masks.clear()
            if admitted:  # Close all dedicated pools, then reopen these.
                mask = self.access_mask(()).copy()
                mask[self._rows_in_pools(admitted)] = True
            else:
                mask = np.ones(len(self.is_node), np.bool_)
                mask[self._rows_in_pools(self._dedicated)] = False
            self._access_masks[admitted] = mask
        return mask

    def _rows_in_pools(self, pools: Collection[str]) -> list[int]:
        rows = [row for pool in pools for row in self.members(pool)]
        work.spend(10 + (len(pools) + len(rows)) // 10)
        return rows

    def pool(self, row: int) -> str:
        """Return the name of a row's pool, or an empty string."""
        return self._attributes[row].get(POOL_ATTRIBUTE, "")

    def members(self, pool: str) -> Collection[int]:
        """Return the rows of a pool's nodes and providers, in unspecified order."""
        return self._members.get(pool, ())

    def host_rows(self, hostname: str) -> list[int]:
        """Return the rows of the nodes that have this host name, in unspecified order."""
        return [row for row in self._hosts.get(hostname, ()) if self.is_node[row]]

    def pool_names(self) -> list[str]:
        """Return the sorted names of the pools that have members."""
        return sorted(self._members)

    def is_model_among(self, model: str, models: tuple[str, ...]) -> bool:
        """Return whether a GPU model is acceptable. Empty `models` accept any."""
        return not models or self._model_key(model) in map(self._model_key, models)

    def throttled_by(self, row: int) -> Vector:
        """Return the `(kind, percent)` thresholds that throttle a row."""
        event = self.throttled.get(row)
        return event.thresholds if event else ()

    def has_taints(self, *, soft: bool = False) -> bool:
        """Return whether any node has a hard taint or, with `soft`, a soft one."""
        return bool(self._tainted[soft])

    def count_untolerated_taints(
        self, tolerations: tuple[Toleration, ...], *, soft: bool = False
    ) -> Column:
        """Count each node's untolerated hard or soft taints. The result has shape (rows,)."""
        counts = self._taint_counts.get((soft, tolerations))
        if counts is None:
            if len(self._taint_counts) >= _MASKS_MAX:
                self._taint_counts.clear()
            counts = np.zeros(len(self.is_node), np.int64)
            for row in self._tainted[soft]:
                event = self._registration(row)
                taints = event.soft_taints if soft else event.taints
                counts[row] = sum(not tolerates(tolerations, taint) for taint in taints)
            self._taint_counts[soft, tolerations] = counts
        return counts

    def domains(self, key: str) -> Column:
        """Return a (rows,) array of topology domain numbers, with -1 if `key` is missing.

        With an empty key, each node is its own domain. Compare the numbers only for equality.
        """
        domains = self._domains.get(key)
        if domains is None:
            if len(self._domains) >= _MASKS_MAX:
                self._domains.clear()
            domains = np.full(len(self.is_node), -1, np.int64)
            numbers: dict[str, int] = {}
            for row in self._rows.values():
                value = self._attributes[row].get(key) if key else self.ids[row]
                if value is not None and self.is_node[row]:
                    domains[row] = numbers.setdefault(value, len(numbers))
            self._domains[key] = domains
        return domains

    def is_lost(self, row: int) -> bool:
        """Return whether a row's heartbeats have timed out, whatever its state."""
        return self.states[row] == LOST or row in self.lost_ms

    def attributes(self, row: int) -> dict[str, str]:
        return self._attributes[row]

    # Mutations, called only by `evolve` and snapshot restore.

    def register(self, event: NodeRegistered, capacity: dict[int, int], kinds: int) -> int:
        """Add or update a node or provider and return its row.

        `capacity` is keyed by kind column, and `kinds` is the number of columns that the matrix needs.
        """
        row = self.row(event.node_id)
        if row < 0:
            row = self._allocate_row(event)
        self._ensure_size(max(len(self.ids), row + 1), kinds, len(event.devices))
        self._update_totals(row, -1)  # Take out the capacity of any earlier registration.
        self.registered[row] = event
        self._set_attributes(row, dict(event.attributes))
        self.is_node[row] = not event.provider
        self.serial[row] = self.serials[row]
        self.is_ready[row] = self.states[row] == READY
        self.matrix.set_capacity(row, capacity)
        self._update_totals(row, +1)
        if cordons := self.card_cordons.get(row):
            self.card_cordons[row] = match_cordons(event, cordons.records)
        self._update_device_free(row)
        self._update_masks(row)
        return row

    def set_dedicated(self, pool: str, *, is_dedicated: bool) -> None:
        if is_dedicated:
            self._dedicated[pool] = None
        else:
            self._dedicated.pop(pool, None)
        self._access_masks.clear()
        self._clear_eligibility()

    def set_state(self, row: int, state: int, deadline_ms: int) -> None:
        """Set a row's state and drain deadline, cancelling any drain retry."""
        self.states[row] = state
        self.deadlines_ms[row] = deadline_ms
        self.timed_drains.pop(row, None)
        if state == DRAINING and deadline_ms:
            self.timed_drains[row] = None
        self.drains.pop(row, None)
        self.is_ready[row] = state == READY
        self._clear_eligibility()
        self.version += 1

    def returns_ms(self, row: int) -> int:
        """Return when a row that is cordoned for maintenance returns to service, or else 0."""
        return self.deadlines_ms[row] if self.states[row] == CORDONED else 0

    def set_stage(self, node: PoolNodeChanged) -> None:
        """Update `is_elastic` from a node's new stage in its elastic pool."""
        row = self.row(node.node_id)
        is_elastic = node.stage in (ACTIVE, IDLE)
        if row >= 0 and self.is_elastic[row] != is_elastic:
            self.is_elastic[row] = is_elastic
            self.filters.clear()

    def set_throttled(self, row: int, event: NodeThrottled | None) -> None:
        """Throttle a node or, with None, stop throttling it."""
        if event is None:
            self.throttled.pop(row, None)
        else:
            self.throttled[row] = event
        self.is_throttled[row] = event is not None
        self.filters.clear()

    def set_card_watch(self, row: int, watch: CardsWatched) -> None:
        """Replace a row's watch, and hold its withheld units. One without devices clears it."""
        for sign, cards in (-1, self.withheld_cards(row)), (+1, watch.withheld):
            for card in cards:
                self.change_device(row, card.device, held=sign * card.units)
                self.matrix.change(row, GPU_COLUMN, held=sign * card.units)
        if watch.devices:
            self.card_watches[row] = watch
        else:
            self.card_watches.pop(row, None)

    def set_card_cordons(self, row: int, records: Iterable[CardCordoned]) -> None:
        """Replace the cordons of a node's GPUs."""
        cordons = match_cordons(self._registration(row), records)
        if cordons.records:
            self.card_cordons[row] = cordons
        else:
            self.card_cordons.pop(row, None)
        self._update_device_free(row)
        self.matrix.change(row, GPU_COLUMN)  # Caches find changed GPUs by the row's version.
        self._update_masks(row)

    def remove(self, row: int) -> None:
        """Remove a node or provider that has no allocations."""
        assert not self.allocations[row], "cannot remove a node that has allocations"
        event = self.registered[row]
        assert event is not None, "cannot remove an unused row"
        self.set_card_watch(row, CardsWatched(event.node_id))
        self.card_cordons.pop(row, None)
        del self._rows[self.ids[row]]
        self.locations.clear()  # The row will be reused with another ID.
        if event.provider:
            self._providers.remove(row)
            self.provider_count -= 1
        else:
            self.node_count -= 1
        self._update_totals(row, -1)
        self.ids[row] = ""
        self.registered[row] = None
        self._set_attributes(row, {})
        self.states[row] = self.deadlines_ms[row] = self.serials[row] = 0
        self.timed_drains.pop(row, None)
        self.serial[row] = 0
        self.is_node[row] = self.is_ready[row] = self.is_elastic[row] = False
        self.matrix.set_capacity(row, {})
        self.load_reports.discard(row)
        self.lost_ms.pop(row, None)
        self.set_throttled(row, None)
        self.drains.pop(row, None)
        self._update_device_free(row)
        self._update_masks(row)
        self.free_rows.append(row)

    def change_device(self, row: int, device: int, *, used: int = 0, held: int = 0) -> None:
        """Add signed deltas to a GPU's used and held units."""
        cell = row, device
        self.device_free[cell] -= used + held
        self.device_used[cell] += used
        assert self.device_used[cell] >= 0, "negative device usage"
        if held:
            self.device_held[cell] += held
            assert self.device_held[cell] >= 0, "negative held device capacity"

    def restore(
        self,
        registered: Sequence[NodeRegistered | None],
        states: list[int],
        deadlines_ms: list[int],
        serials: list[int],
        capacity: Column,
    ) -> None:
        """Load rows from a snapshot. The caller restores usage.

        `registered` has None for unused rows. `capacity` has shape (rows, kinds).
        """
        rows = len(registered)
        _, kinds = capacity.shape
        assert rows == len(states) == len(deadlines_ms) == len(serials), "column lengths differ"
        self.registered = list(registered)
        self.states = states
        self.deadlines_ms = deadlines_ms
        self.timed_drains = {
            row: None for row in range(rows) if states[row] == DRAINING and deadlines_ms[row]
        }
        self.serials = serials
        self.allocations = array("q", bytes(8 * rows))  # Zeros.
        self.ids = [event.node_id if event else "" for event in registered]
        self._attributes = [{}] * rows  # The shared dictionary is replaced below, never changed.
        for row, event in enumerate(registered):
            self._set_attributes(row, dict(event.attributes) if event else {})
        devices = np.array([len(event.devices) if event else 0 for event in registered], np.int64)
        self._ensure_size(rows, kinds, int(devices.max(initial=0)))
        self._rows = {event.node_id: row for row, event in enumerate(registered) if event}
        occupied = list(self._rows.values())
        self.serial[occupied] = np.array(serials, np.int64)[occupied]
        self.is_node[occupied] = [not self._registration(row).provider for row in occupied]
        self.is_ready[occupied] = np.array(states, np.int64)[occupied] == READY
        self._providers = [row for row in self.rows_in_order() if self._registration(row).provider]
        self.provider_count = len(self._providers)
        self.node_count = len(occupied) - self.provider_count
        self.matrix.capacity[:rows, :kinds] = capacity
        self.totals[:kinds] = [exact_sum(column) for column in capacity.T]
        has_device = np.arange(self.device_free.shape[1]) < devices[:, None]
        self.device_free[:rows] = has_device * DEVICE_UNITS
        for row in occupied:
            self._index_taints(row)
            self._read_card_sizes(row)
            self.models.update(self._registration(row).devices)

    def ensure_device_columns(self, devices: int) -> None:
        """Widen the GPU arrays to at least `devices` columns."""
        self._ensure_size(len(self.ids), kinds=0, devices=devices)

    def _set_attributes(self, row: int, attributes: dict[str, str]) -> None:
        """Replace a row's attributes, and move it to the pool and the host that they name."""
        if (previous_host := self._attributes[row].get(HOSTNAME_KEY)) is not None:
            del self._hosts[previous_host][row]
            if not self._hosts[previous_host]:
                del self._hosts[previous_host]
        if (host := attributes.get(HOSTNAME_KEY)) is not None:
            self._hosts.setdefault(host, {})[row] = None
        if previous := self.pool(row):
            del self._members[previous][row]
            if not self._members[previous]:
                del self._members[previous]
        self._attributes[row] = attributes
        if pool := self.pool(row):
            self._members.setdefault(pool, {})[row] = None
        if pool != previous:
            self._access_masks.clear()

    def _registration(self, row: int) -> NodeRegistered:
        event = self.registered[row]
        assert event is not None, "row is not registered"
        return event

    def _allocate_row(self, event: NodeRegistered) -> int:
        """Give a new node or provider a row, reusing a free one if possible, and the next serial."""
        if self.free_rows:
            row = self.free_rows.pop()
        else:
            row = len(self.ids)
            self.ids.append("")
            self.registered.append(None)
            self._attributes.append({})
            for numbers in (self.states, self.deadlines_ms, self.allocations, self.serials):
                numbers.append(0)
        self.ids[row] = event.node_id
        self.states[row] = READY
        self.serials[row] = self.next_serial
        self.next_serial += 1
        self._rows[event.node_id] = row
        if event.provider:
            self.provider_count += 1
            self._providers.append(row)
        else:
            self.node_count += 1
        return row

    def _ensure_size(self, rows: int, kinds: int, devices: int) -> None:
        """Grow the arrays to at least these sizes. Growth drops the cached masks, whose shapes are stale."""
        self.matrix.ensure_size(rows, kinds)
        old_rows, old_devices = self.device_used.shape
        new_rows = len(self.matrix.score)
        new_devices = old_devices
        while new_devices < devices:
            new_devices *= 2
        if (new_rows, new_devices) == (old_rows, old_devices):
            return
        for name in ("device_used", "device_held", "device_free", "device_mib"):
            grown = np.zeros((new_rows, new_devices), np.int64)
            grown[:old_rows, :old_devices] = getattr(self, name)
            setattr(self, name, grown)
        for name in ("is_node", "is_ready", "is_throttled", "is_elastic", "serial"):
            grown_row = np.zeros(new_rows, getattr(self, name).dtype)
            grown_row[:old_rows] = getattr(self, name)
            setattr(self, name, grown_row)
        self._clear_eligibility()
        self._access_masks.clear()
        self._constraint_masks.clear()
        self._model_masks.clear()
        self._uncordoned_masks.clear()
        self._taint_counts.clear()
        self._domains.clear()

    def _update_totals(self, row: int, sign: int) -> None:
        """Add or subtract a row's capacity in `totals`, which counts rows in every state."""
        for kind, amount in enumerate(self.matrix.capacity[row].tolist()):
            if amount:
                self.totals[kind] += sign * amount
        event = self.registered[row]
        for model in event.devices if event else ():
            self.models[model] += sign
            if not self.models[model]:
                del self.models[model]

    def _update_device_free(self, row: int) -> None:
        """Recompute a row's free GPU units. They are negative on a removed or cordoned GPU in use."""
        event = self.registered[row]
        count = len(event.devices) if event else 0
        free = self.device_free[row]
        free[:] = -self.device_used[row] - self.device_held[row]
        free[:count] += DEVICE_UNITS
        for device in self.cordoned_devices(row):
            free[device] -= DEVICE_UNITS

    def enable_lenient_matching(self) -> None:
        """Compare decimal attributes and ignore the case of GPU models: the rule `lenient_matching`."""
        self._lenient_matching = True
        self._constraint_masks.clear()
        self._model_masks.clear()
        self._clear_eligibility()

    def enable_id_matching(self) -> None:
        """Let constraints match a node's ID: the rule `node_id_matching`."""
        self._matches_ids = True
        self._constraint_masks.clear()
        self._clear_eligibility()

    def enable_card_matching(self) -> None:
        """Test a constraint on GPU memory against each card: the rule `constrained_cards`."""
        self._matches_cards = True
        self._constraint_masks.clear()
        self._clear_eligibility()

    def _clear_eligibility(self) -> None:
        self._eligible_masks.clear()
        self.filters.clear()

    def _satisfies(self, row: int, constraints: tuple[Constraint, ...]) -> bool:
        attributes = self._attributes[row]
        if self._matches_ids:
            # An attribute of the same name overrides the ID.
            attributes = {NODE_ID_KEY: self.ids[row], **attributes}
        if self.size_constraints(constraints):
            return node_satisfies(attributes, node_gigabytes(self._registration(row)), constraints)
        return satisfies(attributes, constraints, decimals=self._lenient_matching)

    def _model_key(self, model: str) -> str | bytes:
        # Fold only ASCII: Unicode case tables differ between Python versions.
        return model.encode().lower() if self._lenient_matching else model

    def _update_masks(self, row: int) -> None:
        """Update or drop the cached masks after a row was registered or removed, and advance `version`."""
        self.version += 1
        self._index_taints(row)
        self._read_card_sizes(row)
        self._uncordoned_masks.clear()
        self._clear_eligibility()
        self._taint_counts.clear()
        self._domains.clear()
        work.spend(2 * len(self._constraint_masks))
        for constraints, mask in self._constraint_masks.items():
            mask[row] = bool(self.ids[row]) and self._satisfies(row, constraints)
        for cards, model_mask in self._model_masks.items():
            self._update_model_mask(model_mask, row, cards)

    def _read_card_sizes(self, row: int) -> None:
        event = self.registered[row]
        self.device_mib[row] = 0
        if event and event.devices:
            self.device_mib[row, : len(event.devices)] = list(map(to_mib, node_gigabytes(event)))

    def _index_taints(self, row: int) -> None:
        event = self.registered[row]
        for soft, rows in self._tainted.items():
            if event is not None and (event.soft_taints if soft else event.taints):
                rows[row] = None
            else:
                rows.pop(row, None)

    def _update_model_mask(self, mask: Mask, row: int, cards: Cards) -> None:
        models, card_range, sizes = cards
        event = self.registered[row]
        mask[row] = False
        for device, model in enumerate(event.devices if event else ()):
            is_in_range = suits(self.device_mib.item(row, device), card_range)
            mask[row, device] = is_in_range and self.is_model_among(model, models)
        if event and sizes:
            gigabytes = node_gigabytes(event)
            is_suitable = {
                size: card_satisfies(self._attributes[row], size, sizes, has_models=bool(models))
                for size in dict.fromkeys(gigabytes)
            }
            mask[row, : len(gigabytes)] &= np.array(
                [is_suitable[size] for size in gigabytes], np.bool_
            )


def tolerates(tolerations: Sequence[Toleration], taint: tuple[str, str]) -> bool:
    """Return whether any toleration matches a taint. An empty key or list of values matches any."""
    key, value = taint
    return any(
        toleration.key in ("", key) and (not toleration.values or value in toleration.values)
        for toleration in tolerations
    )
