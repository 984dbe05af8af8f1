"""Columnar copies of live allocations, for command results and bulk listings.

Results are copied when their log entry is applied, since the next entry may change the table. A
copy takes one pass per column, shared values are stored once, and `Allocation` objects are built
only on demand. For a few allocations, arrays cost more than they save, so those are copied as records.
"""

from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import itemgetter
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask, Numbers, bounds, broadcast
from raftalloc.core.columnar.unique import distinct, distinct_bounded, distinct_rows
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import Allocation
from raftalloc.core.state.allocations.indexes import decode_labels
from raftalloc.core.state.fleet.locations import LOCATION_COLUMNS, Location
from raftalloc.core.state.root import State

_FEW_OUTCOMES: Final = 32
_FEW_ALLOCATIONS: Final = 12
_INTERNED_COLUMNS = ("agent", "agent_type", "workflow", "principal", "labels")
_SCALAR_COLUMNS = (
    *LOCATION_COLUMNS, "id", "request_id", "priority", "token", "granted_ms", "expires_ms", "ends_ms", "lease_ttl_ms",
    "reservation_id", "index", "protected", "preempt_ms", "preemptor", "again", "replacement", "migrate_ms", "replaces",
    "end_imposed", *_INTERNED_COLUMNS,
)  # fmt: skip
"""The scalar columns reported to callers."""
_SCALARS = itemgetter(*_SCALAR_COLUMNS)
_LOCATION = itemgetter(*LOCATION_COLUMNS)
NUMERIC_COLUMNS: Final = (
    "id",
    "request_id",
    "priority",
    "token",
    "granted_ms",
    "expires_ms",
    "ends_ms",
    "lease_ttl_ms",
    "index",
    "devices",
)
STRING_COLUMNS: Final = ("node", "agent", "agent_type", "workflow", "principal")
RARE_COLUMNS: Final = (
    "reservation_id",
    "protected",
    "preempt_ms",
    "preemptor",
    "again",
    "replacement",
    "migrate_ms",
    "replaces",
    "labels",
    "end_imposed",
)
"""Allocation columns that are almost always 0 and are omitted from a `Listing`."""


class AllocationBatch:
    """A point-in-time copy of selected allocations, indexed by position.

    `locations` lists the distinct locations, and `location_index`, shape `(allocations,)`, points
    into it.
    """

    __slots__ = (
        "_amounts",
        "_kind_names",
        "_kinds",
        "_names",
        "_numbers",
        "location_index",
        "locations",
    )

    def __init__(self, state: State, rows: Column) -> None:
        """Copy `rows` of the allocation table, in the given order."""
        work.spend(2 * len(rows))
        columns = state.allocations.table.columns
        self._numbers = np.array([columns[name].take(rows) for name in _SCALAR_COLUMNS], np.int64)
        width = bounds(self.column("kind_count"))[1] if len(rows) else 0
        self._kinds, self._amounts, suppliers = (
            columns[name].T[:width].take(rows, axis=1) for name in ("kinds", "amounts", "suppliers")
        )
        self._kind_names = tuple(state.kinds.names)
        names, _ = distinct(self._numbers[-len(_INTERNED_COLUMNS) :].reshape(-1))
        self._names = dict(zip(names, state.strings.texts(names), strict=True))
        keys = np.concatenate([self._numbers[: len(LOCATION_COLUMNS)], suppliers]).T.copy()
        self.location_index = broadcast(0, len(rows))
        if len(rows) > 1:
            firsts, self.location_index = distinct_rows(keys)
            keys = keys.take(firsts, axis=0)
        as_bytes = keys.view(f"V{keys.itemsize * keys.shape[1]}").reshape(-1).tolist()
        work.spend(3 * len(as_bytes))
        self.locations: list[Location] = list(map(state.fleet.locations.__getitem__, as_bytes))

    def column(self, name: str) -> Column:
        """Return a copied column, shape `(allocations,)`."""
        selected: Column = self._numbers[_SCALAR_COLUMNS.index(name)]
        return selected

    def __len__(self) -> int:
        return len(self.location_index)

    def record(self, position: int) -> Allocation:
        """Build the full record of the allocation at `position`."""
        work.spend(30)
        numbers = dict(zip(_SCALAR_COLUMNS, self._numbers[:, position].tolist(), strict=True))
        location = self.locations[self.location_index.item(position)]
        count = numbers["kind_count"]
        kinds, amounts, names = self._kinds, self._amounts, self._kind_names
        demand = tuple(
            [
                (names[kinds.item(part, position)], amounts.item(part, position))
                for part in range(count)
            ]
        )
        return _build_record(numbers, self._names.__getitem__, demand, location)


class _RowCopy(NamedTuple):
    numbers: dict[str, int]
    location: Location
    record: Allocation


def _copy_row(state: State, row: int) -> _RowCopy:
    values = map(itemgetter(row), _SCALARS(state.allocations.table.cells))
    numbers = dict(zip(_SCALAR_COLUMNS, values, strict=True))
    location_key = array("q", _LOCATION(numbers))
    demand = []
    for kind, amount, supplier in state.allocations.parts(row):
        demand.append((state.kinds.names[kind], amount))
        location_key.append(supplier)
    location = state.fleet.locations[location_key.tobytes()]
    record = _build_record(numbers, state.strings.text, tuple(demand), location)
    return _RowCopy(numbers, location, record)


def read_allocation(state: State, row: int) -> Allocation:
    """Build one allocation's record directly from the table, without copying columns."""
    return _copy_row(state, row).record


class AllocationRecords:
    """An `AllocationBatch` for a few allocations. It copies records, and builds arrays only on demand."""

    __slots__ = ("_copies",)

    def __init__(self, state: State, rows: Sequence[int]) -> None:
        work.spend(30 * len(rows))
        self._copies = [_copy_row(state, row) for row in rows]

    @property
    def locations(self) -> list[Location]:
        return list(dict.fromkeys(copy.location for copy in self._copies))

    @property
    def location_index(self) -> Column:
        locations = self.locations
        return np.array([locations.index(copy.location) for copy in self._copies], np.int64)

    def column(self, name: str) -> Column:
        return np.array([copy.numbers[name] for copy in self._copies], np.int64)

    def __len__(self) -> int:
        return len(self._copies)

    def record(self, position: int) -> Allocation:
        return self._copies[position].record


def _build_record(
    numbers: dict[str, int], lookup_string: Callable[[int], str], demand: Vector, location: Location
) -> Allocation:
    return Allocation(
        allocation_id=numbers["id"],
        request_id=numbers["request_id"],
        agent_id=lookup_string(numbers["agent"]),
        agent_type=lookup_string(numbers["agent_type"]),
        workflow_id=lookup_string(numbers["workflow"]),
        principal=lookup_string(numbers["principal"]),
        priority=numbers["priority"],
        demand=demand,
        node_id=location.node_id,
        suppliers=location.suppliers,
        devices=tuple([(str(device), location.device_amount) for device in location.devices]),
        token=numbers["token"],
        granted_ms=numbers["granted_ms"],
        expires_ms=numbers["expires_ms"],
        ends_ms=numbers["ends_ms"],
        lease_ttl_ms=numbers["lease_ttl_ms"],
        reservation_id=numbers["reservation_id"],
        index=numbers["index"],
        protected=bool(numbers["protected"]),
        preempt_ms=numbers["preempt_ms"],
        preemptor=max(0, numbers["preemptor"]),
        requeue=bool(numbers["again"]),
        replacement=numbers["replacement"],
        migrate_ms=numbers["migrate_ms"],
        replaces=numbers["replaces"],
        labels=decode_labels(lookup_string(numbers["labels"])) if numbers["labels"] else (),
        end_imposed=bool(numbers["end_imposed"]),
    )


EMPTY_ALLOCATIONS: Final = AllocationBatch(State.genesis(), np.zeros(0, np.int64))


class Grants:
    """The allocations that command outcomes refer to, copied when they were decided.

    `grants[i]` builds the records for outcome i: a grant's live members, or the renewed allocation.
    """

    __slots__ = ("_ends", "_firsts", "batch")

    def __init__(
        self, batch: AllocationBatch | AllocationRecords, firsts: Numbers, ends: Numbers
    ) -> None:
        """Assign positions `[firsts[i], ends[i])` of `batch` to outcome i."""
        self.batch = batch
        self._firsts = firsts
        self._ends = ends

    @classmethod
    def capture(cls, state: State, parts: Sequence[Column | Sequence[range]]) -> Grants:
        """Copy the allocations for a sequence of outcomes, skipping any that have ended.

        Each part is an array with one ID per outcome (0 for none), or a sequence with one ID range
        per outcome.
        """
        # Most entries have few commands, for which lists are faster than arrays.
        if len(parts) == 1 and not isinstance(parts[0], np.ndarray) and _has_few_ids(parts[0]):
            live: list[int] = []
            offsets = [0]
            for ids in parts[0]:
                if ids:
                    live += [row for row in map(state.allocations.row, ids) if row >= 0]
                offsets.append(len(live))
            records = AllocationRecords(state, live) if live else EMPTY_ALLOCATIONS
            return cls(records, offsets[:-1], offsets[1:])
        rows: list[Column] = []
        counts: list[Column] = []
        for part in parts:
            if isinstance(part, np.ndarray):
                selected = state.allocations.find_rows(part)
                counts.append((selected >= 0).astype(np.int64))
            else:
                selected = state.allocations.find_rows(
                    np.fromiter(chain.from_iterable(part), np.int64)
                )
                range_ends = np.fromiter(map(len, part), np.int64, len(part)).cumsum()
                live_before = np.append(0, (selected >= 0).cumsum())
                counts.append(np.diff(live_before[range_ends], prepend=0))
            rows.append(selected[selected >= 0])
        outcome_counts = np.concatenate([*counts, np.zeros(0, np.int64)])
        ends = outcome_counts.cumsum()
        firsts = ends - outcome_counts
        # Releases, rejections and ticks return no allocations, so skip the copy.
        batch = (
            AllocationBatch(state, np.concatenate(rows))
            if len(ends) and ends[-1]
            else EMPTY_ALLOCATIONS
        )
        return cls(batch, firsts, ends)

    def __len__(self) -> int:
        return len(self._ends)

    def __getitem__(self, outcome: int) -> tuple[Allocation, ...]:
        return tuple(map(self.batch.record, range(self._firsts[outcome], self._ends[outcome])))

    def __iter__(self) -> Iterator[tuple[Allocation, ...]]:
        return map(self.__getitem__, range(len(self)))

    def single_positions(self, first: int, end: int) -> Column:
        """Return the `batch` position of each outcome in `[first, end)`.

        The position is -1 unless the outcome has exactly one allocation.
        """
        firsts = np.asarray(self._firsts[first:end], np.int64)
        ends = np.asarray(self._ends[first:end], np.int64)
        return np.where(ends == firsts + 1, firsts, -1)

    def part(self, first: int, end: int) -> Grants:
        """Return the grants of outcomes `[first, end)`."""
        return Grants(self.batch, self._firsts[first:end], self._ends[first:end])


def _has_few_ids(ranges: Sequence[range]) -> bool:
    return len(ranges) < _FEW_OUTCOMES and sum(map(len, ranges)) < _FEW_ALLOCATIONS


@dataclass(frozen=True, slots=True)
class Holding:
    """An allocation's resources, with `(kind, provider ID)` for the cluster-wide ones."""

    demand: Vector
    providers: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True, eq=False)
class Listing:
    """A dictionary-encoded list of allocations.

    Attributes:
        columns: An `(allocations,)` array per name in `NUMERIC_COLUMNS` and `STRING_COLUMNS`. A
            string is an index into `strings`, or -1.
        holdings: The distinct resource sets.
        holding: Each allocation's index into `holdings`.
    """

    columns: dict[str, Column]
    strings: list[str]
    holdings: list[Holding]
    holding: Column


def fits_listing(state: State, rows: Column) -> Mask:
    """Return a `(rows,)` mask of the allocations that a `Listing` describes completely."""
    fits: Mask = np.ones(len(rows), np.bool_)
    for name in RARE_COLUMNS:
        fits &= state.allocations.table.columns[name][rows] == 0
    return fits


def build_listing(state: State, rows: Column) -> Listing:
    """Encode `rows` of the allocation table, in the given order."""
    table = state.allocations.table.columns
    columns = {name: table[name][rows] for name in NUMERIC_COLUMNS}
    strings: list[str] = []
    for name in STRING_COLUMNS:
        lookup_name = state.fleet.ids.__getitem__ if name == "node" else state.strings.text
        values = table[name][rows]
        has_value = values >= 0  # Provider-only allocations have no node.
        numbers, indexes = distinct_bounded(np.maximum(values, 0), int(values.max(initial=0)) + 1)
        columns[name] = np.where(has_value, indexes + len(strings), -1)
        strings += map(lookup_name, numbers.tolist())
    return Listing(columns, strings, *_distinct_holdings(state, rows))


def _distinct_holdings(state: State, rows: Column) -> tuple[list[Holding], Column]:
    """Return the distinct holdings and each row's index into them."""
    table = state.allocations.table.columns
    nodes = table["node"][rows]
    counts = table["kind_count"][rows]
    parts = [counts]
    for index in range(int(counts.max(initial=0))):
        supplier = table["suppliers"][rows, index]
        parts += [table[name][rows, index] for name in ("kinds", "amounts")]
        parts.append(np.where(supplier == nodes, -1, supplier))
    first, numbers = distinct_rows(np.column_stack(parts))
    return _read_holdings(state, rows[first]), numbers


def _read_holdings(state: State, rows: Column) -> list[Holding]:
    names = state.kinds.names
    ids = state.fleet.ids
    table = state.allocations.table.columns
    columns = ("node", "kind_count", "kinds", "amounts", "suppliers")
    holdings = []
    for node, count, kinds, amounts, suppliers in zip(
        *(table[name][rows].tolist() for name in columns), strict=True
    ):
        kind_names = [names[kind] for kind in kinds[:count]]
        holdings.append(
            Holding(
                tuple(zip(kind_names, amounts, strict=False)),
                tuple(
                    (name, ids[supplier])
                    for name, supplier in zip(kind_names, suppliers, strict=False)
                    if supplier != node
                ),
            )
        )
    return holdings
