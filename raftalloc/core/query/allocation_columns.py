"""Live allocations copied out of their table at one moment: one pass per column however many there are.

What a caller is told of its grant is copied when the entry is decided, since the next entry may change it; records are
made of the copy only for who asks for them.

Live allocations as columns, for who reads thousands: what many of them share is made once, and no object for any.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, bounds, repeated
from raftalloc.core.columnar.unique import distinct, distinct_rows, present
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import Allocation
from raftalloc.core.state.fleet import COLUMNS, Mask, Place
from raftalloc.core.state.root import State

_TEXTS = ("agent", "agent_type", "workflow", "principal")
_FLAT = (
    *COLUMNS, "id", "request_id", "priority", "token", "granted_ms", "expires_ms", "ends_ms", "lease_ttl_ms",
    "reservation_id", "index", "protected", "preempt_ms", "preemptor", "again", "replacement", "migrate_ms", "replaces",
    *_TEXTS,
)  # fmt: skip
"""Columns with one number a row that callers are told of."""


class Held:
    """Allocations by position, as they were.

    places: where they stand, each once. place: (allocations,), which of these.
    """

    __slots__ = (
        "_amounts",
        "_kind_names",
        "_kinds",
        "_names",
        "_numbers",
        "place",
        "places",
    )

    def __init__(self, state: State, rows: Column) -> None:
        """`rows` of the table of allocations, in the order of the positions."""
        columns = state.leases.table.columns
        if len(rows) == 1:  # as most often
            row = rows.item(0)
            self._numbers = np.array([columns[name].item(row) for name in _FLAT])[:, None]
        else:
            self._numbers = np.array([columns[name].take(rows) for name in _FLAT], np.int64)
        width = bounds(self.column("kind_count"))[1] if len(rows) else 0
        self._kinds, self._amounts, suppliers = (
            columns[name].T[:width].take(rows, axis=1) for name in ("kinds", "amounts", "suppliers")
        )
        self._kind_names = tuple(state.kinds.names)
        names, _ = distinct(self._numbers[-len(_TEXTS) :].reshape(-1))
        self._names = dict(zip(names, state.names.texts(names), strict=True))
        keys = np.concatenate([self._numbers[: len(COLUMNS)], suppliers]).T.copy()
        self.place = repeated(0, len(rows))
        if len(rows) > 1:
            firsts, self.place = distinct_rows(keys)
            keys = keys.take(firsts, axis=0)
        as_bytes = keys.view(f"V{keys.itemsize * keys.shape[1]}").reshape(-1).tolist()
        self.places: list[Place] = list(map(state.fleet.places.__getitem__, as_bytes))

    def column(self, name: str) -> Column:
        """(allocations,): one of the table of leases."""
        found: Column = self._numbers[_FLAT.index(name)]
        return found

    def __len__(self) -> int:
        return len(self.place)

    def record(self, position: int) -> Allocation:
        """One of them, whole."""
        numbers = dict(zip(_FLAT, self._numbers[:, position].tolist(), strict=True))
        place, count = self.places[self.place.item(position)], numbers["kind_count"]
        kinds, amounts = self._kinds[:count, position], self._amounts[:count, position]
        names_of_kinds = map(self._kind_names.__getitem__, kinds.tolist())
        demand = tuple(zip(names_of_kinds, amounts.tolist(), strict=True))
        return _record(numbers, self._names.__getitem__, demand, place)


def record_of(state: State, row: int) -> Allocation:
    """One as it is now, without copying a column for one number."""
    columns, parts = state.leases.table.columns, state.leases.parts(row)
    numbers = {name: columns[name].item(row) for name in _FLAT}
    where = array(
        "q", [*map(numbers.__getitem__, COLUMNS), *(supplier for _, _, supplier in parts)]
    )
    demand = tuple((state.kinds.names[kind], amount) for kind, amount, _ in parts)
    return _record(numbers, state.names.text, demand, state.fleet.places[where.tobytes()])


def _record(
    numbers: dict[str, int], text: Callable[[int], str], demand: Vector, place: Place
) -> Allocation:
    return Allocation(
        allocation_id=numbers["id"],
        request_id=numbers["request_id"],
        agent_id=text(numbers["agent"]),
        agent_type=text(numbers["agent_type"]),
        workflow_id=text(numbers["workflow"]),
        principal=text(numbers["principal"]),
        priority=numbers["priority"],
        demand=demand,
        node_id=place.node_id,
        suppliers=place.suppliers,
        devices=tuple((str(device), place.device_amount) for device in place.devices),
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
    )


NONE_HELD: Final = Held(State.genesis(), np.zeros(0, np.int64))


class Grants:
    """The allocations that outcomes speak of, as they were when the outcomes were given.

    `grants[i]`: those of outcome i, of a grant all that live, of a renewal the one; made when asked for.
    """

    __slots__ = ("_ends", "_firsts", "held")

    def __init__(self, held: Held, firsts: Column, ends: Column) -> None:
        """firsts, ends: (outcomes,), the positions in `held` of each, [first, end)."""
        self.held = held
        self._firsts = firsts
        self._ends = ends

    @classmethod
    def of(cls, state: State, parts: Sequence[Column | Sequence[range]]) -> Grants:
        """parts: in order, the ids that each outcome speaks of: one or none (0), or ranges of them.

        Those that do not live are left out.
        """
        if len(parts) == 1 and len(parts[0]) == 1:  # an entry with one command, as most are
            ids = parts[0].tolist() if isinstance(parts[0], np.ndarray) else parts[0][0]
            live = [row for row in map(state.leases.row, ids) if row >= 0]
            held = Held(state, np.array(live, np.int64)) if live else NONE_HELD
            return cls(held, np.zeros(1, np.int64), np.array([len(live)], np.int64))
        rows: list[Column] = []
        counts: list[Column] = []
        for part in parts:
            if isinstance(part, np.ndarray):
                found = state.leases.rows_of(part)
                counts.append((found >= 0).astype(np.int64))
            else:
                found = state.leases.rows_of(np.fromiter(chain.from_iterable(part), np.int64))
                its_ends = np.fromiter(map(len, part), np.int64, len(part)).cumsum()
                live_before = np.append(0, (found >= 0).cumsum())
                counts.append(np.diff(live_before[its_ends], prepend=0))
            rows.append(found[found >= 0])
        each = np.concatenate([*counts, np.zeros(0, np.int64)])
        ends = each.cumsum()
        firsts = ends - each
        # Of releases, refusals and ticks nobody is told anything: half of all entries.
        held = Held(state, np.concatenate(rows)) if len(ends) and ends[-1] else NONE_HELD
        return cls(held, firsts, ends)

    def __len__(self) -> int:
        return len(self._ends)

    def __getitem__(self, outcome: int) -> tuple[Allocation, ...]:
        first, end = self._firsts.item(outcome), self._ends.item(outcome)
        return tuple(self.held.record(position) for position in range(first, end))

    def __iter__(self) -> Iterator[tuple[Allocation, ...]]:
        return map(self.__getitem__, range(len(self)))

    def only(self, first: int, end: int) -> Column:
        """(end - first,): the position in `held` of the one allocation of each outcome, or -1 where it is not one."""
        firsts, ends = self._firsts[first:end], self._ends[first:end]
        return np.where(ends == firsts + 1, firsts, -1)

    def part(self, first: int, end: int) -> Grants:
        """Those of outcomes first .. end - 1."""
        return Grants(self.held, self._firsts[first:end], self._ends[first:end])


NUMBERS: Final = (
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
TEXTS: Final = ("node", "agent", "agent_type", "workflow", "principal")
UNUSUAL: Final = (
    "reservation_id",
    "protected",
    "preempt_ms",
    "preemptor",
    "again",
    "replacement",
    "migrate_ms",
    "replaces",
)
"""Columns of core.leases that are 0 in nearly all allocations, and that a listing does not have."""


@dataclass(frozen=True, slots=True)
class Holding:
    """What an allocation holds. providers: of the kinds that its node does not give."""

    demand: Vector
    providers: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True, eq=False)
class Listing:
    """columns: (allocations,) each, by the names of NUMBERS and TEXTS; a text is its place in `texts`, or -1.

    holdings: each once. holding: (allocations,), which of these.
    """

    columns: dict[str, Column]
    texts: list[str]
    holdings: list[Holding]
    holding: Column


def is_usual(state: State, rows: Column) -> Mask:
    """(rows,): of which allocations a listing says all there is to say."""
    usual: Mask = np.ones(len(rows), np.bool_)
    for name in UNUSUAL:
        usual &= state.leases.table.columns[name][rows] == 0
    return usual


def listing(state: State, rows: Column) -> Listing:
    """Of `rows` of the table of allocations, in their order."""
    table = state.leases.table.columns
    columns = {name: table[name][rows] for name in NUMBERS}
    texts: list[str] = []
    for name in TEXTS:
        name_of = state.fleet.ids.__getitem__ if name == "node" else state.names.text
        its = table[name][rows]
        there = its >= 0  # an allocation that only providers serve is on no node
        numbers, places = present(np.maximum(its, 0), int(its.max(initial=0)) + 1)
        columns[name] = np.where(there, places + len(texts), -1)
        texts += map(name_of, numbers.tolist())
    return Listing(columns, texts, *_holdings(state, rows))


def _holdings(state: State, rows: Column) -> tuple[list[Holding], Column]:
    """Each once, and which of them each row has."""
    table = state.leases.table.columns
    nodes, counts = table["node"][rows], table["kind_count"][rows]
    parts = [counts]
    for place in range(int(counts.max(initial=0))):
        supplier = table["suppliers"][rows, place]
        parts += [table[name][rows, place] for name in ("kinds", "amounts")]
        parts.append(np.where(supplier == nodes, -1, supplier))
    first, numbers = distinct_rows(np.column_stack(parts))
    return _each_holding(state, rows[first]), numbers


def _each_holding(state: State, rows: Column) -> list[Holding]:
    """What the allocations in these rows hold."""
    names, ids, table = state.kinds.names, state.fleet.ids, state.leases.table.columns
    columns = ("node", "kind_count", "kinds", "amounts", "suppliers")
    holdings = []
    for node, count, kinds, amounts, suppliers in zip(
        *(table[name][rows].tolist() for name in columns), strict=True
    ):
        its_names = [names[kind] for kind in kinds[:count]]
        holdings.append(
            Holding(
                tuple(zip(its_names, amounts, strict=False)),
                tuple(
                    (name, ids[supplier])
                    for name, supplier in zip(its_names, suppliers, strict=False)
                    if supplier != node
                ),
            )
        )
    return holdings
