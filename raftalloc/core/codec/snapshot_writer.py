"""Encode a snapshot incrementally while the state keeps changing.

Only data that cannot be derived is stored. Orders that affect decisions (rows, free lists, ages)
are preserved, and equal states give equal bytes, so a hash of the snapshot identifies the state.

`SnapshotWriter` captures a point in time by copying short lists, sharing immutable records and
taking a copy-on-write snapshot of the allocation table. Each iteration then does a few milliseconds
of work at most, regardless of the state's size.
"""

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple
from hashlib import blake2b
from itertools import chain, compress
from operator import attrgetter
from typing import Any

import msgpack
import numpy as np

from raftalloc.core import work
from raftalloc.core.codec.access import encode_access
from raftalloc.core.codec.throttle import encode_throttle
from raftalloc.core.columnar.columns import (
    FULL_WIDTH,
    Column,
    concat_columns,
    encode_offsets,
    encoded_width,
    extent,
    pack_numbers,
    to_column,
)
from raftalloc.core.columnar.table import Table, TableSnapshot
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.layout import FORMAT, Field, Layout, pack
from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.accounting.costs import NO_PRICES, PricesSet
from raftalloc.core.model.cluster.recovery import NEVER_PAUSED
from raftalloc.core.model.events import (
    Answered,
    BudgetDelegated,
    NodeMeasured,
    NodeRegistered,
    NodeThrottled,
    Promised,
    Queued,
    QueueSet,
    ReservationAtRisk,
    ReservationDefined,
    ReservationMade,
    WorkloadSet,
)
from raftalloc.core.model.fleet.card_cordons import CardCordoned
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.fleet.pools import PoolEviction, PoolNodeChanged, PoolSet
from raftalloc.core.model.nested import encode_nested
from raftalloc.core.model.quotas.quota_spec import QuotaBurst
from raftalloc.core.model.records import EndedRecord
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.state.outcomes import COLUMNS, INDEX, SEQUENCE, FrozenOutcomes
from raftalloc.core.state.pools.history import Backoff, Machines
from raftalloc.core.state.queue.pending import NOT_OVERDUE_YET
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.quotas.usage_history import UsageHistory
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import Sessions

GAP_BYTES = 64
"""Size of a historical usage value: fits the largest fleet amount times a weight of 2^256."""
LAYOUTS = {
    record_type: Layout(record_type)
    for record_type in (
        Answered,
        Backoff,
        BudgetDelegated,
        CallsBilled,
        CapacityAwaited,
        CardCordoned,
        CardsWatched,
        DrainTried,
        EndedRecord,
        Machines,
        NodeMeasured,
        NodeRegistered,
        NodeThrottled,
        PoolEviction,
        PoolNodeChanged,
        PoolSet,
        PricesSet,
        Promised,
        Queued,
        QueueSet,
        QuotaBurst,
        ReservationAtRisk,
        ReservationDefined,
        ReservationMade,
        WorkloadSet,
    )
}
ROWS_PER_STEP = 1 << 17
RECORDS_PER_STEP = 2048
VALUES_PER_STEP = 1 << 15

Chunks = Iterator[bytes]
"""Fragments of msgpack output. An empty fragment only ends a step."""
_PACKER = msgpack.Packer()
_ZEROS = (pack(0),)
_NO_ROWS = (pack(b""),)
_BIN_32 = b"\xc6"
_BIN_32_FROM = 1 << 16
"""Marker and minimum length of bin 32 (MessagePack specification, "bin format family")."""


class SnapshotWriter:
    """Encodes the state as of construction. Iterate to the end, or `close` to abandon it."""

    def __init__(self, state: State, *, at_once: bool = False) -> None:
        """Capture the state in O(nodes + pending requests + strings).

        Pass `at_once` if the state will not change until iteration ends.
        """
        self.index = state.index
        self.chunks: list[bytes] = []
        """The encoded snapshot, in order. Empty until iteration ends."""
        self._strings = StringTableBuilder()
        self._table = state.allocations.table
        self._table_snapshot = self._table.snapshot(frozen=at_once)
        self._sections = _capture_sections(state, self._table_snapshot, self._strings)

    def __iter__(self) -> Iterator[None]:
        """Do a bounded amount of encoding per step."""
        body = [_PACKER.pack_map_header(len(self._sections))]
        for name, pieces in self._sections.items():
            body.append(pack(name))
            for piece in pieces:
                if piece:
                    body.append(piece)
                yield
        self.close()
        head = [_PACKER.pack_array_header(3), pack(FORMAT), pack(self._strings.table)]
        self.chunks = head + body

    def close(self) -> None:
        """Release the copy-on-write table snapshot."""
        self._table.release_snapshot(self._table_snapshot)


def encode_state(state: State) -> bytes:
    """Encode the state in one O(state) call. Equal states give equal bytes."""
    writer = SnapshotWriter(state, at_once=True)
    for _ in writer:
        work.spend(200)
    return b"".join(writer.chunks)


def content_digest(state: State) -> str:
    """Return a hash of the whole state as 64 hex digits. O(state)."""
    return blake2b(encode_state(state), digest_size=32).hexdigest()


def _capture_sections(
    state: State, snapshot: TableSnapshot, strings: StringTableBuilder
) -> dict[str, Chunks]:
    """Copy the mutable data and return a lazy encoder for each section.

    Section order determines the string table indices.
    """
    counters = [state.index, state.now_ms, state.rules_version, state.token, state.next_id]
    quotas = state.quotas
    fleet = state.fleet
    sections = {
        "counters": _encode_now(counters),
        "kinds": _encode_now(list(state.kinds.names)),
        "fleet": _encode_fleet(state, strings),
        "quotas": _encode_now(_pack_quotas(state)),
        "names": _encode_array(
            *(_encode_long_list(list(part)) for part in state.strings.to_snapshot())
        ),
        "leases": write_table(state.allocations.table, snapshot),
        "ended": _encode_record_columns(state.allocations.tombstones.columns(), strings),
        "queue": _encode_queue(state, strings),
        "reservations": _encode_reservations(state, strings),
        "sessions": _encode_sessions(state.sessions, strings),
    }
    if state.demand_mix.shapes:
        workload = state.demand_mix
        event = WorkloadSet(workload.live, workload.shapes, workload.declared)
        sections["workload"] = _encode_records(WorkloadSet, [event], strings)
    if state.kinds.custom_on_providers:
        sections["provider_kinds"] = _encode_now(list(state.kinds.custom_on_providers))
    if state.kinds.from_kubernetes:
        sections["kubernetes_kinds"] = _encode_now(list(state.kinds.from_kubernetes))
    if fleet.load_reports.by_row:
        sections["measured"] = _encode_records(
            NodeMeasured, _sorted_by_row(fleet.load_reports.by_row), strings
        )
    if fleet.card_watches:
        sections["card_watches"] = _encode_records(
            CardsWatched, _sorted_by_row(fleet.card_watches), strings
        )
    if fleet.card_cordons:
        cordons = [each for node in _sorted_by_row(fleet.card_cordons) for each in node.records]
        sections["card_cordons"] = _encode_records(CardCordoned, cordons, strings)
    if fleet.throttled:
        sections["throttled_nodes"] = _encode_records(
            NodeThrottled, _sorted_by_row(fleet.throttled), strings
        )
    if quotas.history.enabled:
        sections["past"] = _encode_now(_pack_usage_history(quotas.history))
    if state.rules.collected_quotas and (quotas.implicit_count or quotas.is_collecting):
        last_used_ms = list(compress(quotas.last_used_ms, quotas.implicit))
        sections["implicit_quotas"] = _encode_now([quotas.is_collecting, last_used_ms])
    if (searches := state.queue.search_budget).counts:
        sections["start_searches"] = _encode_now([searches.second, sorted(searches.counts.items())])
    if services := state.queue.turns.services():
        sections["agent_services"] = _encode_long_list(services)
    if state.queue.team_services.by_team:
        sections["team_services"] = _encode_long_list(state.queue.team_services.to_snapshot())
    if (dormant := state.dormant_searches).requests:
        sections["dormant_searches"] = _encode_long_list(list(dormant.requests.items()))
    if dormant.overruns:
        sections["dormant_overruns"] = _encode_now(list(dormant.overruns.items()))
    if quotas.overruns:
        sections["overruns"] = _encode_now(sorted(map(list, quotas.overruns.items())))
    if quotas.bursts:
        sections["bursts"] = _encode_records(QuotaBurst, _sorted_by_row(quotas.bursts), strings)
    if quotas.adjustments.activations:
        sections["adjustments"] = _encode_now(quotas.adjustments.to_snapshot())
    if fleet.drains:
        sections["drains"] = _encode_records(DrainTried, _sorted_by_row(fleet.drains), strings)
    if state.budgets.calendar.carried:
        sections["calendar"] = _encode_now(state.budgets.calendar.to_snapshot())
    if state.budgets.by_row:
        sections["budgets"] = _encode_now(state.budgets.to_snapshot())
    if workflows := state.budgets.workflows_to_snapshot():
        sections["workflow_budgets"] = _encode_now(workflows)
    if marks := state.budgets.marks_to_snapshot():
        sections["budget_marks"] = _encode_now(marks)
    if state.meters.has_billed:
        sections["has_billed"] = _encode_now(True)
    if state.meters.active or state.meters.retired:
        meters = list(state.meters.active.values()), list(state.meters.retired.values())
        sections["meters"] = _encode_array(
            *(_encode_records(CallsBilled, each, strings) for each in meters)
        )
    if state.rules.timed_sweeps and state.meters.retired:
        sections["retired_meters"] = _encode_now(list(state.meters.retired_ms.values()))
    if state.delegations.by_id:
        events = [delegation.event for delegation in state.delegations.by_id.values()]
        rest = _encode_now(state.delegations.to_snapshot())
        sections["delegations"] = _encode_array(
            _encode_records(BudgetDelegated, events, strings), rest
        )
    if state.prices != NO_PRICES:
        sections["prices"] = _encode_records(PricesSet, [state.prices], strings)
    if state.throttle.providers:
        sections["rate_limits"] = encode_throttle(state.throttle, strings)
    if state.quotas.lineage.changes:
        sections["lineage"] = _encode_now(state.quotas.lineage.changes)
    if state.access.version or state.access.protected_time:
        sections["access"] = encode_access(state.access)
    return sections | _capture_outages(state, strings) | _capture_pools(state, strings)


def _capture_outages(state: State, strings: StringTableBuilder) -> dict[str, Chunks]:
    sections = {}
    reservations = state.reservations
    if (recovery := state.recovery) != NEVER_PAUSED:
        numbers = [recovery.paused_index, recovery.paused_ms, *recovery.failed_indexes]
        sections["recovery"] = _encode_now(numbers)
    if any(operations := astuple(state.operations)):
        sections["operations"] = _encode_now(operations)
    if state.fleet.lost_ms:
        sections["lost_nodes"] = _encode_now(sorted(state.fleet.lost_ms.items()))
    if (use := state.queue.overdue_use).runs or use.excess:
        runs = [
            [first, run.until_ms, sorted(run.shares.items())] for first, run in use.runs.items()
        ]
        sections["overdue_use"] = _encode_now([runs, sorted(use.excess.items())])
    if waits := list(state.waits.by_id.values()):
        sections["waits"] = _encode_records(CapacityAwaited, waits, strings)
    if reservations.at_risk:
        risks = list(reservations.at_risk.values())
        sections["reservations_at_risk"] = _encode_records(ReservationAtRisk, risks, strings)
    changes = [
        (key, each.changed_index) for key, each in reservations.by_id.items() if each.changed_index
    ]
    if changes:
        sections["reservation_changes"] = _encode_now(changes)
    costs = [
        (key, each.repriced_ms, list(each.missing_classes.items()))
        for key, each in reservations.by_id.items()
        if each.repriced_ms or each.missing_classes
    ]
    if costs:
        sections["reservation_costs"] = _encode_now(costs)
    checks = [(key, each.check_ms) for key, each in reservations.by_id.items() if each.check_ms]
    if checks:
        sections["reservation_checks"] = _encode_now(checks)
    if reservations.idle_since_ms:
        sections["idle_reservations"] = _encode_now(sorted(reservations.idle_since_ms.items()))
    if templates := list(state.templates.by_id.values()):
        progress = [
            [
                *(each.index, each.check_ms, each.through_ms),
                *(sorted(each.unbooked.items()), each.has_started, each.is_triggered),
                *each.schedule,
            ]
            for each in templates
        ]
        sections["reservation_templates"] = _encode_array(
            _encode_records(ReservationDefined, [each.event for each in templates], strings),
            _encode_now(progress),
        )
    return sections


def _capture_pools(state: State, strings: StringTableBuilder) -> dict[str, Chunks]:
    pools = state.pools
    if not (pools.by_name or pools.assigned or pools.evictions):
        return {}
    history = (
        _encode_records(Machines, list(pools.machines.values()), strings),
        _encode_records(Backoff, list(pools.backoffs.values()), strings),
    )
    section = _encode_array(
        _encode_records(PoolSet, list(pools.by_name.values()), strings),
        _encode_records(PoolEviction, list(pools.evictions.values()), strings),
        _encode_records(PoolNodeChanged, list(pools.managed.values()), strings),
        _encode_now(list(pools.assigned.items())),
        *(history if pools.machines or pools.backoffs else ()),
    )
    return {"pools": section}


def _encode_now(value: Any) -> Chunks:
    """Encode a small value eagerly."""
    return iter((pack(value),))


def _encode_long_list(values: Sequence[Any]) -> Chunks:
    """Encode a long list in steps. The list must not change meanwhile."""
    yield _PACKER.pack_array_header(len(values))
    for start in range(0, len(values), VALUES_PER_STEP):
        yield b"".join(map(_PACKER.pack, values[start : start + VALUES_PER_STEP]))


def _encode_array(*items: Chunks) -> Chunks:
    """Wrap encoded items in a msgpack array."""
    return chain((_PACKER.pack_array_header(len(items)),), *items)


def _sorted_by_row(events: Mapping[int, Any]) -> list[Any]:
    return [event for _, event in sorted(events.items())]


def _encode_records(
    record_type: type[Any], records: Sequence[Any], strings: StringTableBuilder
) -> Chunks:
    """Encode records as `[count, *columns]`."""
    layout = LAYOUTS[record_type]
    if len(records) <= RECORDS_PER_STEP:
        yield pack([len(records), *layout.pack(records, strings)])
        return
    starts = range(0, len(records), RECORDS_PER_STEP)
    groups = (layout.values(records[start : start + RECORDS_PER_STEP]) for start in starts)
    yield from _encode_groups(record_type, groups, strings)


def _encode_groups(
    record_type: type[Any],
    value_groups: Iterable[Sequence[Sequence[Any]]],
    strings: StringTableBuilder,
) -> Chunks:
    """Encode groups of per-field values in steps, with the same output as `_encode_records`."""
    fields = LAYOUTS[record_type].fields
    groups = []
    for group in value_groups:
        groups.append(group)
        yield b""
    used = len(fields)
    while used and all(fields[used - 1].is_default(group[used - 1]) for group in groups):
        used -= 1
    yield _PACKER.pack_array_header(1 + used) + pack(sum(len(group[0]) for group in groups))
    for index, field in enumerate(fields[:used]):
        streams: list[list[Column]] = [[] for _ in range(1 + len(field.type.widths))]
        for group in groups:
            split = field.type.split(group[index], strings)
            for stream, values in zip(streams, split, strict=True):
                stream.append(to_column(values))
            yield b""
        packed = [pack_numbers(concat_columns(each)) for each in streams]
        yield pack(packed if field.type.widths else packed[0])


# Sections


def write_table(table: Table, snapshot: TableSnapshot) -> Chunks:
    """Encode the high-water mark, free list and columns, splitting wide columns into lanes."""
    yield _PACKER.pack_array_header(3) + pack(snapshot.high_water)
    yield pack([len(snapshot.free), pack_numbers(snapshot.free)])
    written: list[list[bytes]] = []
    numbers = np.zeros(snapshot.high_water if snapshot.high_water > ROWS_PER_STEP else 0, np.int64)
    for name, width in table.widths.items():
        columns: list[bytes] = []
        is_used = name not in table.optional
        for lane in range(width):
            packed = yield from _encode_lane(snapshot, name, lane, numbers)
            yield b""
            is_used = is_used or packed not in (_ZEROS, _NO_ROWS)
            columns += packed
        if is_used:
            written.append([pack(name) + _PACKER.pack_array_header(width), *columns])
    yield _PACKER.pack_map_header(len(written))
    yield from chain.from_iterable(written)


def _encode_lane(
    snapshot: TableSnapshot, name: str, lane: int, buffer: Column
) -> Generator[bytes, None, Sequence[bytes]]:
    """Encode one lane: in steps through a full-length `buffer`, or at once if that is empty."""
    if not len(buffer):
        whole = snapshot.read(name, lane, 0, snapshot.high_water)
        return (
            (pack(pack_numbers(whole)),)
            if np.count_nonzero(whole) or not snapshot.high_water
            else _ZEROS
        )
    filled = 0  # Many lanes are all zero and need no copy.
    for start in range(0, snapshot.high_water, ROWS_PER_STEP):
        batch = snapshot.read(name, lane, start, min(start + ROWS_PER_STEP, snapshot.high_water))
        if filled or np.count_nonzero(batch):
            buffer[filled:start] = 0
            filled = start + len(batch)
            buffer[start:filled] = batch
        yield b""
    return (yield from _encode_large_column(buffer)) if filled else _ZEROS


def _encode_large_column(numbers: Column) -> Generator[bytes, None, Sequence[bytes]]:
    """Compute `pack(pack_numbers(numbers))` in steps.

    A single call would touch three times the column's size in fresh memory and stall the event
    loop.
    """
    low, high, step = extent.run(numbers)
    width = encoded_width(len(numbers), low, high, step)
    if width * len(numbers) < _BIN_32_FROM:
        return (pack(pack_numbers(numbers)),)
    head = b"" if width == FULL_WIDTH else _PACKER.pack_array_header(2) + pack(low)
    parts = [head + _BIN_32 + (width * len(numbers)).to_bytes(4, "big")]
    for start in range(0, len(numbers), ROWS_PER_STEP):
        yield b""
        parts.append(encode_offsets(numbers[start : start + ROWS_PER_STEP], low, width))
    return parts


def _encode_record_columns(columns: RecordColumns, strings: StringTableBuilder) -> Chunks:
    """Encode a few thousand immutable records in one step, as `[count, *columns]`."""
    yield pack([columns.count, *columns.pack(strings)])


def _encode_fleet(state: State, strings: StringTableBuilder) -> Chunks:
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
    return _encode_array(_encode_records(NodeRegistered, used, strings), *map(_encode_now, rest))


def _pack_quotas(state: State) -> list[Any]:
    quotas = state.quotas
    rows = len(quotas.names)
    limits = quotas.limit[:rows, : len(state.kinds)].copy()
    for row, columns in quotas.implied_sums.items():
        limits[row, columns] = NO_LIMIT
    weights = list(quotas.weights)
    for row, configured in quotas.adjustments.configured.items():
        limits[row], weights[row] = NO_LIMIT, configured.weight
        for column, amount in configured.limits.items():
            limits[row, column] = amount
    if state.rules.collected_quotas:
        limits = limits[quotas.configured_rows()]  # Implicit quotas and free rows have none.
    packed: list[Any] = [
        quotas.names,
        list(quotas.parents),
        quotas.implicit,
        quotas.rows_in_order(),
        quotas.free_rows,
        limits.tobytes(),
        weights,
    ]
    if quotas.specs or quotas.version:
        specs = [[row, encode_nested(quotas.specs[row])] for row in sorted(quotas.specs)]
        packed += [specs, sorted(map(list, quotas.versions.items())), quotas.version]
    return packed


def _pack_usage_history(history: UsageHistory) -> list[Any]:
    """Pack the start time and each non-zero usage history value by quota row and kind."""
    gaps = sorted(
        (row, kind, gap)
        for row, gaps in history.offsets.items()
        for kind, gap in gaps.items()
        if gap
    )
    keys = [number for row, kind, _ in gaps for number in (row, kind)]
    gap_bytes = b"".join(gap.to_bytes(GAP_BYTES, "little", signed=True) for _, _, gap in gaps)
    return [history.since_ms, keys, gap_bytes]


def _encode_queue(state: State, strings: StringTableBuilder) -> Chunks:
    pending = list(state.queue.requests.values())
    recheck_times = [item.next_plan_ms for item in pending]
    holds = [
        [item.queued.request_id, item.long_running_ms, item.expired_holds]
        for item in pending
        if item.long_running_ms != NOT_OVERDUE_YET or item.expired_holds
    ]
    leases = [[item.queued.request_id, item.expires_ms] for item in pending if item.expires_ms]
    has_holds = bool(holds or state.queue.long_running_ms or leases)
    return _encode_array(
        _encode_records(Queued, [item.queued for item in pending], strings),
        _encode_now([item.started for item in pending]),
        _encode_now([item.queued_ms for item in pending]),
        _encode_now([item.index for item in pending]),
        _encode_now([item.level for item in pending]),
        _encode_records(QueueSet, [state.queue.settings], strings),
        _encode_now(state.queue.configured),
        _encode_now([item.next_search_ms for item in pending]),
        _encode_records(
            Promised, [item.event for item in state.planned_starts.by_id.values()], strings
        ),
        _encode_now([[name, hour, count] for name, (hour, count) in state.preemptions.items()]),
        *([_encode_now(recheck_times)] if has_holds or any(recheck_times) else []),
        *([_encode_now([state.queue.long_running_ms, holds])] if has_holds else []),
        *([_encode_now(leases)] if leases else []),
    )


def _encode_reservations(state: State, strings: StringTableBuilder) -> Chunks:
    reservations = list(state.reservations.by_id.values())
    rest = [
        [
            reservation.index,
            reservation.open,
            list(reservation.remaining.items()),
            list(reservation.devices.items()),
        ]
        for reservation in reservations
    ]
    return _encode_array(
        _encode_records(
            ReservationMade, [reservation.event for reservation in reservations], strings
        ),
        _encode_now(rest),
    )


def _encode_sessions(sessions: Sessions, strings: StringTableBuilder) -> Chunks:
    """Encode sessions, idempotency keys and tombstones, followed by the outcomes of the first two."""
    headers = [
        [session.session, session.principal, session.used_ms, session.floor]
        for session in sessions.sessions.values()
    ]
    session_ids = list(sessions.sessions)
    frozen = [session.outcomes.freeze() for session in sessions.sessions.values()]
    keys = list(sessions.keys.values())
    tombstones = _encode_long_list(list(sessions.tombstones.items()))

    def pieces() -> Chunks:
        yield _PACKER.pack_array_header(4) + _PACKER.pack_array_header(len(headers))
        for header, outcomes in zip(headers, frozen, strict=True):
            yield pack([*header, outcomes.rows[:, INDEX].tolist()])
        yield from _encode_long_list([(keyed.log_index, keyed.at_ms) for keyed in keys])
        yield from tombstones
        yield from _encode_outcomes(
            session_ids, frozen, [keyed.answered for keyed in keys], strings
        )

    return pieces()


def _encode_outcomes(
    session_ids: Sequence[int],
    frozen: Sequence[FrozenOutcomes],
    keyed: Sequence[Answered],
    strings: StringTableBuilder,
) -> Chunks:
    """Encode outcomes as `_encode_records` would encode their `Answered` events, without building them.

    The sessions' outcomes come first, and then those of the keys.
    """
    sizes = [len(outcomes.rows) for outcomes in frozen]
    keys_start = sum(sizes)
    count = keys_start + len(keyed)
    if not count:
        yield from _encode_records(Answered, [], strings)
        return
    rejected_positions, rejections = yield from _find_rejections(frozen)
    # Only the rejected and the keyed outcomes have text.
    text_positions = np.concatenate([rejected_positions, np.arange(keys_start, count)])
    text_values = {"key": [""] * len(rejections) + [answered.key for answered in keyed]}
    for name in ("code", "field", "subject", "numbers"):
        text_values[f"rejection_{name}"] = [
            *map(attrgetter(name), rejections),
            *map(attrgetter(f"rejection_{name}"), keyed),
        ]
        yield b""
    fields = [field for field in LAYOUTS[Answered].fields if field.name != "acknowledged"]
    while fields[-1].name in text_values and fields[-1].is_default(text_values[fields[-1].name]):
        fields.pop()
    yield _PACKER.pack_array_header(1 + len(fields)) + pack(count)
    column = np.empty(count, np.int64)
    for field in fields:
        if field.name in text_values:
            values = text_values[field.name]
            yield from _encode_sparse_field(field, values, text_positions, column, strings)
            continue
        start = 0
        for session_id, outcomes, size in zip(session_ids, frozen, sizes, strict=True):
            if field.name == "session":
                column[start : start + size] = session_id
            else:
                column[start : start + size] = outcomes.rows[:, COLUMNS.index(field.name)]
            start += size
            yield b""
        column[keys_start:] = list(map(attrgetter(field.name), keyed))
        yield from (yield from _encode_large_column(column))


def _find_rejections(
    frozen: Sequence[FrozenOutcomes],
) -> Generator[bytes, None, tuple[Column, list[Rejection]]]:
    """Return the rejections of all sessions, and their positions among all outcomes."""
    positions = [np.zeros(0, np.int64)]
    rejections: list[Rejection] = []
    start = 0
    for outcomes in frozen:
        if outcomes.rejections:
            sequences = outcomes.rows[:, SEQUENCE]
            (rejected,) = np.isin(sequences, list(outcomes.rejections)).nonzero()
            positions.append(start + rejected)
            rejections += map(outcomes.rejections.__getitem__, sequences[rejected].tolist())
            yield b""
        start += len(outcomes.rows)
    return np.concatenate(positions), rejections


def _encode_sparse_field(
    field: Field,
    values: Sequence[Any],
    positions: Column,
    buffer: Column,
    strings: StringTableBuilder,
) -> Chunks:
    """Encode a text or list field that is empty except at `positions`, through a full-length buffer."""
    is_list = bool(field.type.widths)
    if len(positions) < len(buffer):
        buffer[:] = 0 if is_list else strings.intern("")
    item_streams: list[list[Column]] = [[np.zeros(0, np.int64)] for _ in field.type.widths]
    for start in range(0, len(values), RECORDS_PER_STEP):
        step = slice(start, start + RECORDS_PER_STEP)
        buffer[positions[step]], *items = field.type.split(values[step], strings)
        for stream, numbers in zip(item_streams, items, strict=True):
            stream.append(to_column(numbers))
        yield b""
    if is_list:
        yield _PACKER.pack_array_header(1 + len(item_streams))
    yield from (yield from _encode_large_column(buffer))
    for stream in item_streams:
        yield pack(pack_numbers(concat_columns(stream)))
