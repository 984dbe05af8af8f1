"""Finish a kernel run: update the state that is not held in arrays, and build events.

This is the columnar counterpart of `evolve.allocations`. Wherever order is visible in the state
(reuse of freed strings and rows, session recency), it follows command order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from operator import getitem

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column, bounds, broadcast, is_broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import MixedRecords, RecordColumns, records_to_columns
from raftalloc.core.encoding.results import EVENTS, EventColumns, OutcomeColumns
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.fastpath.kernel_arrays import NAME_COLUMNS, KernelInput, KernelOutput
from raftalloc.core.fastpath.strings import EventStrings
from raftalloc.core.model.events import RELEASED, Answered, Ended, Granted
from raftalloc.core.model.nested import encode_nested
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.records import DONE, GRANTED, REJECTED
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.fleet.inventory import Mask
from raftalloc.core.state.outcomes import COLUMNS as OUTCOME_COLUMNS
from raftalloc.core.state.outcomes import SEQUENCE, Rows
from raftalloc.core.state.quotas.tenancy import in_tenant
from raftalloc.core.state.root import State

_GRANTED, _ENDED, _ANSWERED = (EVENTS.type_ids[each] for each in (Granted, Ended, Answered))
_NO_DETAILS = Answered(0, 0, "", 0, 0, 0, 0, 0)
_REQUIRED_NAMES = NAME_COLUMNS.index("again")
_EMPTY = np.zeros(0, np.int64)

_Index = slice | Mask
TypeIds = NDArray[np.uint8]
"""The type id of each event, shape (events,)."""


@dataclass(frozen=True, slots=True, eq=False)
class Run:
    """Consecutive eligible commands of a batch, starting at `row`.

    `grant_slice` and `release_slice` locate them in the batch's Allocate and Release columns.
    """

    batch: Batch
    row: int
    grant_slice: slice
    release_slice: slice
    inputs: KernelInput
    outputs: KernelOutput

    @property
    def is_release(self) -> Mask:
        """Mask of the commands that are releases, shape (commands,)."""
        releases: Mask = self.inputs.is_release
        return releases

    def prefix(self, count: int) -> Run:
        """Return a view of the first `count` commands."""
        return self.between(0, count)

    def between(self, start: int, stop: int) -> Run:
        """Return a view of commands [start, stop)."""
        if stop - start == len(self.is_release):
            return self
        first, last = (int(np.count_nonzero(self.is_release[:end])) for end in (start, stop))
        grants = slice(start - first, stop - last)
        releases = slice(first, last)
        starts = self.inputs.starts[grants.start : grants.stop + 1]
        parts = slice(starts.item(0), starts.item(-1))
        return Run(
            self.batch,
            self.row + start,
            _shift(grants, self.grant_slice.start),
            _shift(releases, self.release_slice.start),
            *self._select(slice(start, stop), releases, grants, parts, starts - parts.start),
        )

    def compress(self, is_kept: Mask, batch: Batch) -> Run:
        """Return a copy of the commands in a mask, as the whole of a `batch` that has only those."""
        releases = is_kept[self.is_release]
        grants = is_kept[~self.is_release]
        parts = grants.repeat(np.diff(self.inputs.starts))
        return Run(
            batch,
            0,
            slice(0, batch.allocate.count),
            slice(0, batch.release.count),
            *self._select(is_kept, releases, grants, parts, batch.parts_before),
        )

    def _select(
        self, commands: _Index, releases: _Index, grants: _Index, parts: _Index, starts: Column
    ) -> tuple[KernelInput, KernelOutput]:
        by_input = (commands, *[releases] * 4, *[grants] * 5, slice(None), parts, parts)
        by_output = (commands, commands, *[grants] * 5, parts, *[releases] * 3)
        return (
            KernelInput._make(map(getitem, self.inputs._replace(starts=starts), by_input)),
            KernelOutput._make(map(getitem, self.outputs, by_output)),
        )


def _shift(selection: slice, offset: int) -> slice:
    return slice(selection.start + offset, selection.stop + offset)


def advance(state: State, run: Run) -> None:
    """Update the counters and tombstones, which the next command may read, for applied commands."""
    outputs = run.outputs
    allocations = state.allocations
    state.next_id += len(outputs.rows)
    state.token += len(outputs.rows)
    allocations.timed_count += int(np.count_nonzero(outputs.ends_ms))
    if count := len(run.inputs.allocation_ids):
        reasons = broadcast(allocations.tombstones.intern_reason(RELEASED), count)
        record_ends(state, run.inputs.allocation_ids, outputs, reasons)


def record_ends(state: State, ids: Column, outputs: KernelOutput, reasons: Column) -> None:
    """Uncount ended allocations and add their tombstones, given the ID of each reason."""
    state.allocations.timed_count -= int(np.count_nonzero(outputs.released_ends_ms))
    state.allocations.tombstones.add_batch(ids, reasons, state.now_ms)


def finish_run(state: State, run: Run, count: int) -> tuple[EventColumns, OutcomeColumns]:
    """Finish the `count` commands that the kernel applied; return events and outcomes."""
    run = run.prefix(count)
    type_ids, events, outcomes = update_state(state, run)
    selection = slice(run.row, run.row + count)
    answered = record_outcomes(state, run.batch, selection, outcomes)
    return interleave_events(run.batch, selection, type_ids, events, answered), outcomes


def update_state(
    state: State, run: Run
) -> tuple[TypeIds, dict[int, RecordColumns], OutcomeColumns]:
    """Update what `advance` left, except sessions; return event type ids, events by type, and outcomes."""
    outputs = run.outputs
    releases = run.is_release
    strings = run.batch.strings
    # Resolve node ids in one call, because the three lists mostly name the same nodes.
    nodes = strings.add(
        np.concatenate([outputs.released_nodes, outputs.nodes, outputs.suppliers]),
        state.fleet.ids_for_rows,
    )
    release_count = len(outputs.released_nodes)
    events = {}
    if len(outputs.rows):
        events[_GRANTED] = _finish_grants(
            state, run, nodes[release_count : len(releases)], nodes[len(releases) :]
        )
    if release_count:
        agents = strings.remap_field(run.batch.release, "agent_id", run.release_slice)
        reasons = strings.add_constant(RELEASED, release_count)
        events[_ENDED] = finish_releases(
            state,
            run.inputs.allocation_ids,
            outputs,
            strings,
            reasons,
            agents,
            nodes[:release_count],
        )
    status = np.where(releases, DONE, GRANTED)
    outcomes = OutcomeColumns(
        status, outputs.subjects, broadcast(1, len(releases)), outputs.tokens, state.index
    )
    return np.where(releases, np.uint8(_ENDED), np.uint8(_GRANTED)), events, outcomes


def _build_events(
    type_id: int, count: int, strings: EventStrings, **streams: Column | tuple[Column, ...]
) -> RecordColumns:
    """Build events of one type. A bare column stands for a one-stream field."""
    normalized = {
        name: each if isinstance(each, tuple) else (each,) for name, each in streams.items()
    }
    return RecordColumns(EVENTS.layouts[type_id], count, strings.table, normalized)


def finish_releases(
    state: State,
    ids: Column,
    outputs: KernelOutput,
    strings: EventStrings,
    reasons: Column,
    agents: Column,
    nodes: Column,
) -> RecordColumns:
    """Release the strings of ended allocations and return `Ended` events.

    `reasons`, `agents` and `nodes` hold one index into `strings` per id.
    """
    names = outputs.names[:, :_REQUIRED_NAMES]
    optional = outputs.names[:, _REQUIRED_NAMES:]
    workflows = strings.add(names[:, NAME_COLUMNS.index("workflow")], state.strings.texts)
    types = names[:, NAME_COLUMNS.index("agent_type")]
    if state.quotas.implicit_count:
        for agent_type in state.strings.texts(distinct(types)[0]):
            state.quotas.mark_used(agent_type, state.now_ms)
    if state.templates.watched:
        _count_watched(state, strings, workflows, types, state.strings.text, -1)
    state.strings.release_all(names.reshape(-1))
    if np.count_nonzero(optional):
        state.strings.release_all(optional[optional != 0])
    return _build_events(
        _ENDED,
        len(ids),
        strings,
        allocation_id=ids,
        reason=reasons,
        agent_id=agents,
        workflow_id=workflows,
        node_id=nodes,
    )


def _finish_grants(state: State, run: Run, nodes: Column, suppliers: Column) -> RecordColumns:
    """Intern the strings of new allocations and return `Granted` events.

    `nodes` and `suppliers` are indices into the batch's strings.
    """
    batch = run.batch
    grants = run.grant_slice
    inputs = run.inputs
    outputs = run.outputs
    allocate = batch.allocate
    strings = batch.strings
    count = len(nodes)
    agents, types, workflows = (
        strings.remap_field(allocate, name, grants)
        for name in ("agent_id", "agent_type", "workflow_id")
    )
    principals = strings.remap_field(
        batch.origins, "principal", slice(run.row, run.row + len(run.is_release))
    )
    principals = principals[:count] if is_broadcast(principals) else principals[~run.is_release]
    names = [agents, types, workflows, principals]
    optional = {}
    if batch.forms:
        saved = batch.forms.saved
        optional["wish"] = strings.add(
            batch.forms.indices[grants], lambda used: [encode_nested(saved[at]) for at in used]
        )
    _intern_strings(state, outputs.rows, strings, names, optional.get("wish"))
    if not allocate.is_all_default("protected"):
        optional["protected"] = is_protected = allocate.column("protected")[grants]
        state.allocations.table.columns["protected"][outputs.rows[is_protected != 0]] = 1
    ids = np.arange(state.next_id - count, state.next_id)
    tokens = np.arange(state.token + 1 - count, state.token + 1)
    if state.templates.watched:
        _count_watched(state, strings, workflows, types, strings.table.__getitem__, +1)
    if state.pools.idle:
        state.pools.mark_used(state.fleet.ids_for_rows(np.unique(outputs.nodes).tolist()))
    lengths, kinds, _ = allocate.streams["demand"]
    lengths = lengths[grants]
    zeros = broadcast(0, count)
    return _build_events(
        _GRANTED,
        count,
        strings,
        allocation_id=ids,
        request_id=ids,
        agent_id=agents,
        agent_type=types,
        workflow_id=workflows,
        principal=principals,
        priority=allocate.column("priority")[grants],
        demand=(
            lengths,
            strings.remap(kinds[batch.demand_slice(grants)], allocate.string_table),
            inputs.amounts,
        ),
        node_id=nodes,
        suppliers=(lengths, suppliers),
        devices=_list_devices(state, run),
        token=tokens,
        expires_ms=outputs.expires_ms,
        ends_ms=outputs.ends_ms,
        lease_ttl_ms=allocate.column("lease_ttl_ms")[grants],
        reservation_id=zeros,
        waited_ms=zeros,
        **optional,
    )


def _list_devices(state: State, run: Run) -> tuple[Column, Column, Column]:
    """Return the streams of `Granted.devices`: counts, numbers as strings, and units."""
    inputs = run.inputs
    masks = run.outputs.devices
    (holders,) = masks.nonzero()
    if not len(holders):
        return broadcast(0, len(masks)), _EMPTY, _EMPTY
    bits = np.unpackbits(masks[holders].view(np.uint8), bitorder="little")
    owners, numbers = np.divmod(bits.nonzero()[0], 64)
    units = np.minimum(inputs.amounts[inputs.kinds == state.kinds.column(GPU)], DEVICE_UNITS)
    texts = run.batch.strings.add(numbers, lambda used: list(map(str, used)))
    return np.bincount(holders[owners], minlength=len(masks)), texts, units[owners]


def _intern_strings(
    state: State, rows: Column, strings: EventStrings, names: list[Column], saved: Column | None
) -> None:
    """Intern strings in row order, so that they get the same ids as on the slow path."""
    columns = state.allocations.table.columns
    if saved is None:
        numbers = state.strings.acquire_all(strings.table, np.array(names).T.reshape(-1))
        numbers = numbers.reshape(len(rows), -1)
    else:
        numbers = np.array([*names, saved]).T
        used, indices = distinct(saved)
        is_held = np.ones(numbers.shape, np.bool_)
        is_held[:, -1] = is_saved = np.array([bool(strings.table[at]) for at in used])[indices]
        numbers[is_held] = state.strings.acquire_all(strings.table, numbers[is_held])
        columns["wish"][rows[is_saved]] = numbers[is_saved, -1]
    for position, name in enumerate(NAME_COLUMNS[:_REQUIRED_NAMES]):
        columns[name][rows] = numbers[:, position]


def _count_watched(
    state: State,
    strings: EventStrings,
    workflows: Column,
    types: Column,
    type_name: Callable[[int], str],
    sign: int,
) -> None:
    """Update the live counts of watched workflows. `tenant_guard` keeps them above zero."""
    for index in distinct(workflows)[0]:
        for tenant, watched in state.templates.watched.get(strings.table[index], {}).items():
            used, counts = np.unique(types[workflows == index], return_counts=True)
            is_inside = [in_tenant(state, tenant, type_name(each)) for each in used.tolist()]
            watched.live += sign * int(counts[is_inside].sum())


def record_outcomes(
    state: State, batch: Batch, selection: slice, outcomes: OutcomeColumns
) -> RecordColumns:
    """Store the outcomes of the commands that have a session; return their `Answered` events."""
    origins = batch.origins
    sessions = origins.column("session")[selection]
    columns = {
        "session": sessions,
        "sequence": origins.column("sequence")[selection],
        "digest": batch.digests()[selection],
        "status": outcomes.status,
        "subject": outcomes.subject,
        "count": outcomes.count,
        "token": outcomes.token,
    }
    if state.rules.acknowledged_outcomes and not origins.is_all_default("acknowledged"):
        acknowledged = origins.column("acknowledged")[selection]
        columns["acknowledged"] = np.minimum(acknowledged, columns["sequence"] - 1)
    if np.count_nonzero(sessions) < len(sessions):
        has_session = sessions != 0
        columns = {name: column[has_session] for name, column in columns.items()}
    count = len(columns["session"])
    streams = {name: (column,) for name, column in columns.items()}
    streams["key"] = (broadcast(0, count),)
    answered = RecordColumns(EVENTS.layouts[_ANSWERED], count, ("",), streams)
    rejections = [
        rejection for position, rejection in outcomes.rejections.items() if sessions.item(position)
    ]
    if rejections:
        answered = _record_rejections(state, answered, rejections)
    if count:
        _record_rows(state, answered)
    return answered


def _record_rows(state: State, answered: RecordColumns) -> None:
    """Append each session's outcomes to it, with the same effect as `Sessions.record` on each."""
    rows = np.empty((answered.count, len(OUTCOME_COLUMNS)), np.int64)
    for position, name in enumerate(OUTCOME_COLUMNS):
        rows[:, position] = state.index if name == "index" else answered.column(name)
    acknowledged = answered.column("acknowledged")
    # Search backwards, because sessions are kept in the order of their last use.
    latest_first, reversed_groups = distinct(answered.column("session")[::-1])
    if len(latest_first) == 1:
        _append_to_session(state, latest_first[0], rows, bounds(acknowledged)[1])
        return
    order = reversed_groups[::-1].argsort(kind="stable")
    rows = rows[order]
    sizes = np.bincount(reversed_groups)
    stops = sizes.cumsum()
    starts = stops - sizes
    highest_acknowledged = np.maximum.reduceat(acknowledged[order], starts)
    for group in reversed(range(len(latest_first))):
        session_rows = rows[starts.item(group) : stops.item(group)]
        _append_to_session(
            state, latest_first[group], session_rows, highest_acknowledged.item(group)
        )


def _append_to_session(state: State, session_id: int, rows: Rows, acknowledged: int) -> None:
    session = state.sessions.sessions[session_id]
    # `count_new_attempts` admits a session's commands only in ascending sequence.
    session.outcomes.add_rows(rows, max_sequence=rows.item(-1, SEQUENCE))
    state.sessions.mark_used(session, acknowledged, state.now_ms)


def _record_rejections(
    state: State, answered: RecordColumns, rejections: list[Rejection]
) -> RecordColumns:
    """Store the rejections of the rejected rows, and return the events with their details added."""
    is_rejected = answered.column("status") == REJECTED
    session_ids = answered.column("session")[is_rejected].tolist()
    sequences = answered.column("sequence")[is_rejected].tolist()
    details = [_NO_DETAILS]
    for session_id, sequence, rejection in zip(session_ids, sequences, rejections, strict=True):
        stored = (rejection.code, rejection.field, rejection.subject, rejection.numbers)
        state.sessions.sessions[session_id].outcomes.add_rejection(sequence, Rejection(*stored))
        details.append(Answered(0, 0, "", 0, 0, 0, 0, 0, *stored))
    # The nth rejected row takes `details[n]`, and the other rows take `details[0]`.
    detail_rows = np.where(is_rejected, is_rejected.cumsum(), 0)
    detail_columns = records_to_columns(answered.layout, details).take(detail_rows)
    # The result uses the string table of the details, so the key must come from there too.
    streams = {**detail_columns.streams, **answered.streams, "key": detail_columns.streams["key"]}
    return replace(detail_columns, streams=streams)


def interleave_events(
    batch: Batch,
    selection: slice,
    type_ids: TypeIds,
    events: Mapping[int, RecordColumns],
    answered: RecordColumns,
) -> EventColumns:
    """Order the events: each command's own event, then its `Answered` event if it has one.

    `type_ids` gives each command's event type, and `events` the columns of each type.
    """
    numbers = np.full(2 * len(type_ids), _ANSWERED, np.uint8)
    numbers[::2] = type_ids
    causes = np.arange(2 * selection.start, 2 * selection.stop) >> 1
    if answered.count < len(type_ids):
        present = np.ones(2 * len(type_ids), np.bool_)
        present[1::2] = batch.origins.column("session")[selection] != 0
        numbers = numbers[present]
        causes = causes[present]
    by_type = {type_id: each for type_id, each in events.items() if each.count}
    if answered.count:
        by_type[_ANSWERED] = answered
    return EventColumns(MixedRecords(EVENTS, numbers.tobytes(), by_type), causes)
