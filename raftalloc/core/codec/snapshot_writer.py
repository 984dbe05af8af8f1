"""Encode a snapshot incrementally while the state keeps changing.

Only data that cannot be derived is stored. Orders that affect decisions (rows, free lists, ages)
are preserved, and equal states give equal bytes, so a hash of the snapshot identifies the state.

`SnapshotWriter` captures a point in time by copying short lists, sharing immutable records and
taking a copy-on-write snapshot of the allocation table. Each iteration then does a few milliseconds
of work at most, regardless of the state's size.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import chain
from typing import Any

import msgpack
import numpy as np

from raftalloc.core.columnar.columns import (
    WIDE,
    Column,
    column_of,
    extent,
    narrowed,
    one_after_another,
    pack_numbers,
    width_of,
)
from raftalloc.core.columnar.table import Still, Table
from raftalloc.core.encoding.blocks import Columns
from raftalloc.core.encoding.fields import Strings
from raftalloc.core.encoding.layout import FORMAT, Layout, pack
from raftalloc.core.model.drains import DrainTried
from raftalloc.core.model.events import (
    Answered,
    BudgetDelegated,
    NodeMeasured,
    NodeRegistered,
    Promised,
    Queued,
    QueueSet,
    ReservationMade,
    WorkloadSet,
)
from raftalloc.core.model.nested import text_of_nested
from raftalloc.core.model.quota_spec import QuotaBurst
from raftalloc.core.model.records import EndedRecord
from raftalloc.core.state.lending import NO_LIMIT
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import Kept, Run, Sessions
from raftalloc.core.state.usage_history import Past

GAP_BYTES = 64
"""Size of a historical usage value: fits the largest fleet amount times a weight of 2^256."""
LAYOUTS = {
    record_type: Layout(record_type)
    for record_type in (
        Answered,
        BudgetDelegated,
        DrainTried,
        EndedRecord,
        NodeMeasured,
        NodeRegistered,
        Promised,
        Queued,
        QueueSet,
        QuotaBurst,
        ReservationMade,
        WorkloadSet,
    )
}
ROWS_A_STEP = 1 << 17
RECORDS_A_STEP = 2048
VALUES_A_STEP = 1 << 15

Pieces = Iterator[bytes]
"""Fragments of msgpack output. An empty fragment only ends a step."""
_PACKER = msgpack.Packer()
_ZEROS, _NO_ROWS = (pack(0),), (pack(b""),)
_BIN_32, _BIN_32_FROM = b"\xc6", 1 << 16
"""Marker and minimum length of bin 32 (MessagePack specification, "bin format family")."""


class Writing:
    """Encodes the state as of construction. Iterate to the end, or `close` to abandon it."""

    def __init__(self, state: State, *, at_once: bool = False) -> None:
        """Capture the state in O(nodes + pending requests + strings).

        Pass `at_once` if the state will not change until iteration ends.
        """
        self.index = state.index
        self.pieces: list[bytes] = []
        """The encoded snapshot, in order. Empty until iteration ends."""
        self._strings = Strings()
        self._leases = state.leases.table
        self._still = self._leases.still(stands=at_once)
        self._parts = _parts(state, self._still, self._strings)

    def __iter__(self) -> Iterator[None]:
        """Do a bounded amount of encoding per step."""
        body = [_PACKER.pack_map_header(len(self._parts))]
        for name, pieces in self._parts.items():
            body.append(pack(name))
            for piece in pieces:
                if piece:
                    body.append(piece)
                yield
        self.close()
        head = [_PACKER.pack_array_header(3), pack(FORMAT), pack(self._strings.texts)]
        self.pieces = head + body

    def close(self) -> None:
        """Release the copy-on-write table snapshot."""
        self._leases.let_go(self._still)


def encode_state(state: State) -> bytes:
    """Encode the state in one O(state) call. Equal states give equal bytes."""
    writing = Writing(state, at_once=True)
    for _ in writing:
        pass
    return b"".join(writing.pieces)


def content_digest(state: State) -> str:
    """Return a hash of the whole state as 64 hex digits. O(state)."""
    return blake2b(encode_state(state), digest_size=32).hexdigest()


def _parts(state: State, still: Still, strings: Strings) -> dict[str, Pieces]:
    """Copy the mutable data and return a lazy encoder for each section.

    Section order determines the string table indices.
    """
    counters = [state.index, state.now_ms, state.rules_version, state.token, state.next_id]
    quotas, fleet = state.quotas, state.fleet
    parts = {
        "counters": _of(counters),
        "kinds": _of(list(state.kinds.names)),
        "fleet": _fleet(state, strings),
        "quotas": _of(_quotas(state)),
        "names": _list(*(_long(list(part)) for part in state.names.parts())),
        "leases": write_table(state.leases.table, still),
        "ended": _of_columns(state.leases.ended.columns(), strings),
        "queue": _queue(state, strings),
        "reservations": _reservations(state, strings),
        "sessions": _sessions(state.sessions, strings),
    }
    if state.workload.shapes:
        workload = state.workload
        event = WorkloadSet(workload.live, workload.shapes, workload.declared)
        parts["workload"] = _records(WorkloadSet, [event], strings)
    if fleet.measures.by_row:
        parts["measured"] = _records(NodeMeasured, _by_row(fleet.measures.by_row), strings)
    if quotas.past.on:
        parts["past"] = _of(_past(quotas.past))
    if quotas.overruns:
        parts["overruns"] = _of(sorted(map(list, quotas.overruns.items())))
    if quotas.bursts:
        parts["bursts"] = _records(QuotaBurst, _by_row(quotas.bursts), strings)
    if quotas.adjustments.forces:
        parts["adjustments"] = _of(quotas.adjustments.parts())
    if fleet.drains:
        parts["drains"] = _records(DrainTried, _by_row(fleet.drains), strings)
    if state.budgets.by_row:
        parts["budgets"] = _of(state.budgets.parts())
    if state.delegations.by_id:
        made = [one.made for one in state.delegations.by_id.values()]
        rest = _of(state.delegations.parts())
        parts["delegations"] = _list(_records(BudgetDelegated, made, strings), rest)
    return parts


def _of(value: Any) -> Pieces:
    """Encode a small value eagerly."""
    return iter((pack(value),))


def _long(values: Sequence[Any]) -> Pieces:
    """Encode a long list in steps. The list must not change meanwhile."""
    yield _PACKER.pack_array_header(len(values))
    for start in range(0, len(values), VALUES_A_STEP):
        yield b"".join(map(_PACKER.pack, values[start : start + VALUES_A_STEP]))


def _list(*items: Pieces) -> Pieces:
    """Wrap encoded items in a msgpack array."""
    return chain((_PACKER.pack_array_header(len(items)),), *items)


def _by_row(events: Mapping[int, Any]) -> list[Any]:
    return [event for _, event in sorted(events.items())]


def _records(record_type: type[Any], records: Sequence[Any], strings: Strings) -> Pieces:
    """Encode records as `[count, *columns]`."""
    layout = LAYOUTS[record_type]
    if len(records) <= RECORDS_A_STEP:
        yield pack([len(records), *layout.pack(records, strings)])
        return
    starts = range(0, len(records), RECORDS_A_STEP)
    groups = (layout.values(records[start : start + RECORDS_A_STEP]) for start in starts)
    yield from _columns(record_type, groups, strings)


def _columns(
    record_type: type[Any], found: Iterable[Sequence[Sequence[Any]]], strings: Strings
) -> Pieces:
    """Encode groups of per-field values in steps, with the same output as `_encode_records`."""
    fields, groups = LAYOUTS[record_type].fields, []
    for group in found:
        groups.append(group)
        yield b""
    used = len(fields)
    while used and all(fields[used - 1].is_default(group[used - 1]) for group in groups):
        used -= 1
    yield _PACKER.pack_array_header(1 + used) + pack(sum(len(group[0]) for group in groups))
    for place, field in enumerate(fields[:used]):
        streams: list[list[Column]] = [[] for _ in range(1 + len(field.type.widths))]
        for group in groups:
            split = field.type.split(group[place], strings)
            for stream, more in zip(streams, split, strict=True):
                stream.append(column_of(more))
            yield b""
        packed = [pack_numbers(one_after_another(each)) for each in streams]
        yield pack(packed if field.type.widths else packed[0])


# Sections


def write_table(table: Table, still: Still) -> Pieces:
    """Encode the high-water mark, free list and columns, splitting wide columns into lanes."""
    yield _PACKER.pack_array_header(3) + pack(still.high)
    yield pack([len(still.free), pack_numbers(still.free)])
    written: list[list[bytes]] = []
    numbers = np.zeros(still.high if still.high > ROWS_A_STEP else 0, np.int64)
    for name, width in table.widths.items():
        columns: list[bytes] = []
        is_used = name not in table.appended
        for place in range(width):
            packed = yield from _column(still, name, place, numbers)
            yield b""
            is_used = is_used or packed not in (_ZEROS, _NO_ROWS)
            columns += packed
        if is_used:
            written.append([pack(name) + _PACKER.pack_array_header(width), *columns])
    yield _PACKER.pack_map_header(len(written))
    yield from chain.from_iterable(written)


def _column(
    still: Still, name: str, place: int, room: Column
) -> Generator[bytes, None, Sequence[bytes]]:
    """Encode one lane: in steps through a full-length `buffer`, or at once if that is empty."""
    if not len(room):
        whole = still.read(name, place, 0, still.high)
        return (pack(pack_numbers(whole)),) if np.count_nonzero(whole) or not still.high else _ZEROS
    filled = 0  # Many lanes are all zero and need no copy.
    for start in range(0, still.high, ROWS_A_STEP):
        some = still.read(name, place, start, min(start + ROWS_A_STEP, still.high))
        if filled or np.count_nonzero(some):
            room[filled:start] = 0
            filled = start + len(some)
            room[start:filled] = some
        yield b""
    return (yield from _in_parts(room)) if filled else _ZEROS


def _in_parts(numbers: Column) -> Generator[bytes, None, Sequence[bytes]]:
    """Compute `pack(pack_numbers(numbers))` in steps.

    A single call would touch three times the column's size in fresh memory and stall the event
    loop.
    """
    low, high, step = extent.run(numbers)
    width = width_of(len(numbers), low, high, step)
    if width * len(numbers) < _BIN_32_FROM:
        return (pack(pack_numbers(numbers)),)
    head = b"" if width == WIDE else _PACKER.pack_array_header(2) + pack(low)
    parts = [head + _BIN_32 + (width * len(numbers)).to_bytes(4, "big")]
    for start in range(0, len(numbers), ROWS_A_STEP):
        yield b""
        parts.append(narrowed(numbers[start : start + ROWS_A_STEP], low, width))
    return parts


def _of_columns(columns: Columns, strings: Strings) -> Pieces:
    """Encode a few thousand immutable records in one step, as `[count, *columns]`."""
    yield pack([columns.count, *columns.pack(strings)])


def _fleet(state: State, strings: Strings) -> Pieces:
    fleet = state.fleet
    used = [event for event in fleet.registered if event is not None]
    rest = [
        [event is not None for event in fleet.registered],
        fleet.states,
        fleet.deadlines_ms,
        fleet.serials,
        fleet.free_rows,
        fleet.next_serial,
        fleet.matrix.weights[: len(state.kinds)].tolist(),
    ]
    return _list(_records(NodeRegistered, used, strings), *map(_of, rest))


def _quotas(state: State) -> list[Any]:
    quotas = state.quotas
    rows = len(quotas.names)
    limits, weights = quotas.limit[:rows, : len(state.kinds)].copy(), list(quotas.weights)
    for row, as_set in quotas.adjustments.as_set.items():
        limits[row], weights[row] = NO_LIMIT, as_set.weight
        for column, amount in as_set.limits.items():
            limits[row, column] = amount
    packed: list[Any] = [
        quotas.names,
        list(quotas.parents),
        quotas.implicit,
        quotas.rows_in_order(),
        quotas.free_rows,
        limits.tobytes(),
        weights,
    ]
    if quotas.allowances or quotas.version:
        allowed = [
            [row, text_of_nested(quotas.allowances[row])] for row in sorted(quotas.allowances)
        ]
        packed += [allowed, sorted(map(list, quotas.versions.items())), quotas.version]
    return packed


def _past(past: Past) -> list[Any]:
    """Pack the start time and each non-zero usage history value by quota row and kind."""
    gaps = sorted(
        (row, kind, gap) for row, gaps in past.gaps.items() for kind, gap in gaps.items() if gap
    )
    places = [number for row, kind, _ in gaps for number in (row, kind)]
    wide = b"".join(gap.to_bytes(GAP_BYTES, "little", signed=True) for _, _, gap in gaps)
    return [past.since_ms, places, wide]


def _queue(state: State, strings: Strings) -> Pieces:
    waiting = list(state.queue.requests.values())
    looks = [one.look_ms for one in waiting]
    return _list(
        _records(Queued, [one.queued for one in waiting], strings),
        _of([one.started for one in waiting]),
        _of([one.queued_ms for one in waiting]),
        _of([one.index for one in waiting]),
        _of([one.level for one in waiting]),
        _records(QueueSet, [state.queue.settings], strings),
        _of(state.queue.was_set),
        _of([one.seek_ms for one in waiting]),
        _records(Promised, [one.made for one in state.promises.by_id.values()], strings),
        _of([[name, hour, count] for name, (hour, count) in state.preemptions.items()]),
        *([_of(looks)] if any(looks) else []),
    )


def _reservations(state: State, strings: Strings) -> Pieces:
    found = list(state.reservations.by_id.values())
    rest = [
        [one.index, one.open, list(one.remaining.items()), list(one.devices.items())]
        for one in found
    ]
    return _list(_records(ReservationMade, [one.made for one in found], strings), _of(rest))


def _sessions(sessions: Sessions, strings: Strings) -> Pieces:
    """Encode sessions, idempotency keys and tombstones, followed by their cached outcomes."""
    of_sessions = [
        ([one.session, one.principal, one.used_ms, one.floor], one.outcomes.parts())
        for one in sessions.sessions.values()
    ]
    keys = list(sessions.keys.values())
    tombstones = _long(list(sessions.tombstones.items()))

    def pieces() -> Pieces:
        yield _PACKER.pack_array_header(4) + _PACKER.pack_array_header(len(of_sessions))
        answers = []
        for said, parts in of_sessions:
            outcomes = list(map(_outcomes, parts))
            answers += [values for _, values in outcomes]
            yield pack([*said, list(chain.from_iterable(indices for indices, _ in outcomes))])
        yield from _long([(index, at_ms) for _, index, at_ms in keys])
        yield from tombstones
        starts = range(0, len(keys), RECORDS_A_STEP)
        some = (
            [(one, at) for one, at, _ in keys[start : start + RECORDS_A_STEP]] for start in starts
        )
        of_keys = (_outcomes(each)[1] for each in some)
        none = [] if answers or keys else [_outcomes([])[1]]
        yield from _columns(Answered, chain(answers, of_keys, none), strings)

    return pieces()


def _outcomes(part: list[Kept] | tuple[Run, int]) -> tuple[list[int], Sequence[Sequence[Any]]]:
    """Return the log indices and per-field values of cached outcomes."""
    if isinstance(part, list):
        return [index for _, index in part], LAYOUTS[Answered].values([one for one, _ in part])
    run, first = part
    count = len(run.sequence) - first
    values = run.values(first)
    values += [[field.default] * count for field in LAYOUTS[Answered].fields[len(values) :]]
    return [run.index] * count, values
