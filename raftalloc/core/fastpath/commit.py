"""Finish a kernel run: update the state that is not held in arrays, and build events.

This is the columnar counterpart of `evolve.allocations`. Wherever order is visible in the state
(reuse of freed strings and rows, session recency), it follows command order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import Column, broadcast, is_broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import MixedRecords, RecordColumns, map_string_indices
from raftalloc.core.encoding.results import EVENTS, EventColumns, OutcomeColumns
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.fastpath.kernel_arrays import KernelInput, KernelOutput
from raftalloc.core.fastpath.strings import EventStrings
from raftalloc.core.model.events import RELEASED, Answered, Ended, Granted
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import OutcomeBatch as Attempts

_GRANTED, _ENDED, _ANSWERED = (EVENTS.type_ids[each] for each in (Granted, Ended, Answered))
_STRING_COLUMNS = ("agent", "agent_type", "workflow", "principal")
"""The allocation table's string columns, in interning order."""
_EMPTY = np.zeros(0, np.int64)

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
        if count == len(self.is_release):
            return self
        release_count = int(self.is_release[:count].sum())
        grants = count - release_count
        parts = self.inputs.starts[grants]
        input_lengths = (count, *[release_count] * 4, *[grants] * 4, grants + 1, parts, parts)
        output_lengths = (count, count, *[grants] * 4, parts, *[release_count] * 3)
        return Run(
            self.batch,
            self.row,
            slice(self.grant_slice.start, self.grant_slice.start + grants),
            slice(self.release_slice.start, self.release_slice.start + release_count),
            KernelInput(
                *(column[:end] for column, end in zip(self.inputs, input_lengths, strict=True))
            ),
            KernelOutput(
                *(column[:end] for column, end in zip(self.outputs, output_lengths, strict=True))
            ),
        )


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
    """Update all but the sessions; return event type ids, events by type, and outcomes."""
    outputs, releases, strings = run.outputs, run.is_release, run.batch.strings
    # Resolve node ids in one call, because the three lists mostly name the same nodes.
    nodes = strings.add(
        np.concatenate([outputs.released_nodes, outputs.nodes, outputs.suppliers]),
        state.fleet.ids_for_rows,
    )
    release_count, events = len(outputs.released_nodes), {}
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
    """Release the strings of ended allocations, add tombstones and return `Ended` events.

    `reasons`, `agents` and `nodes` hold one index into `strings` per id.
    """
    allocations, names = state.allocations, outputs.names
    workflows = strings.add(names[:, _STRING_COLUMNS.index("workflow")], state.strings.texts)
    state.strings.release_all(names.reshape(-1))
    allocations.timed_count -= int(np.count_nonzero(outputs.released_ends_ms))
    allocations.tombstones.add_batch(
        ids,
        map_string_indices(reasons, strings.table, allocations.tombstones.intern_reason),
        state.now_ms,
    )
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
    """Intern the strings of new allocations, advance counters and return `Granted` events.

    `nodes` and `suppliers` are indices into the batch's strings.
    """
    batch, grants, inputs, outputs = run.batch, run.grant_slice, run.inputs, run.outputs
    allocate, strings, count = batch.allocate, batch.strings, len(nodes)
    agents, types, workflows = (
        strings.remap_field(allocate, name, grants)
        for name in ("agent_id", "agent_type", "workflow_id")
    )
    principals = strings.remap_field(
        batch.origins, "principal", slice(run.row, run.row + len(run.is_release))
    )
    principals = principals[:count] if is_broadcast(principals) else principals[~run.is_release]
    _intern_strings(state, outputs.rows, strings, (agents, types, workflows, principals))
    ids = np.arange(state.next_id, state.next_id + count)
    tokens = np.arange(state.token + 1, state.token + 1 + count)
    if state.pools.idle:
        state.pools.mark_used(state.fleet.ids_for_rows(np.unique(outputs.nodes).tolist()))
    state.next_id += count
    state.token += count
    state.allocations.timed_count += int(np.count_nonzero(outputs.ends_ms))
    lengths, kinds, _ = allocate.streams["demand"]
    lengths, zeros = lengths[grants], broadcast(0, count)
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
        devices=(zeros, _EMPTY, _EMPTY),
        token=tokens,
        expires_ms=outputs.expires_ms,
        ends_ms=outputs.ends_ms,
        lease_ttl_ms=allocate.column("lease_ttl_ms")[grants],
        reservation_id=zeros,
        waited_ms=zeros,
    )


def _intern_strings(
    state: State, rows: Column, strings: EventStrings, string_columns: Sequence[Column]
) -> None:
    """Intern strings in row order, so that they get the same ids as on the slow path."""
    numbers = state.strings.acquire_all(strings.table, np.array(string_columns).T.reshape(-1))
    for position, name in enumerate(_STRING_COLUMNS):
        state.allocations.table.columns[name][rows] = numbers[position :: len(_STRING_COLUMNS)]


def record_outcomes(
    state: State, batch: Batch, selection: slice, outcomes: OutcomeColumns
) -> RecordColumns:
    """Cache the outcomes of commands that have a session; return their `Answered` events."""
    sessions, sequences = (
        batch.origins.column(name)[selection] for name in ("session", "sequence")
    )
    outputs = (outcomes.status, outcomes.subject, outcomes.count, outcomes.token)
    cached = [sequences, batch.digests()[selection], *outputs]
    session_ids, _ = distinct(sessions[::-1])
    if 0 in session_ids:
        session_ids.remove(0)
        has_session = sessions != 0
        sessions, cached = sessions[has_session], [column[has_session] for column in cached]
    for session_id in reversed(session_ids):  # The most recently used session goes last.
        session_columns: list[Any] = cached
        if len(session_ids) > 1:
            (rows,) = (sessions == session_id).nonzero()
            session_columns = [column[rows] for column in cached]
        state.sessions.record_batch(
            Attempts(session_id, state.index, *session_columns), state.now_ms
        )
    sequences, digests, status, subject, count, token = cached
    return RecordColumns(
        EVENTS.layouts[_ANSWERED],
        len(sessions),
        ("",),
        {
            "session": (sessions,),
            "sequence": (sequences,),
            "key": (broadcast(0, len(sessions)),),
            "digest": (digests,),
            "status": (status,),
            "subject": (subject,),
            "count": (count,),
            "token": (token,),
        },
    )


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
        numbers, causes = numbers[present], causes[present]
    by_type = {type_id: each for type_id, each in events.items() if each.count}
    if answered.count:
        by_type[_ANSWERED] = answered
    return EventColumns(MixedRecords(EVENTS, numbers.tobytes(), by_type), causes)
