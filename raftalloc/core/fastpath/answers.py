"""Store a run's outcomes in their sessions, and add the `Answered` events that record them.

This is the columnar counterpart of `decide.idempotency.build_answered_event` and `Sessions.record`.
Those raise a session's floor after every command. Here it is raised once per run, which evicts the
same outcomes because a floor never falls.
"""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import bounds, broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import MixedRecords, RecordColumns, records_to_columns
from raftalloc.core.encoding.results import EVENTS, EventColumns, OutcomeColumns
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.model.events import Answered
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.outcomes import COLUMNS as OUTCOME_COLUMNS
from raftalloc.core.state.outcomes import SEQUENCE, Rows
from raftalloc.core.state.root import State

_ANSWERED = EVENTS.type_ids[Answered]
_NO_DETAILS = Answered(0, 0, "", 0, 0, 0, 0, 0)

TypeIds = NDArray[np.uint8]
"""The type id of each event, shape (events,)."""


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
    # Give every command two slots, and then remove the second of those that have no session.
    slot_types = np.full(2 * len(type_ids), _ANSWERED, np.uint8)
    slot_types[::2] = type_ids
    causes = np.arange(2 * selection.start, 2 * selection.stop) >> 1
    if answered.count < len(type_ids):
        is_used = np.ones(2 * len(type_ids), np.bool_)
        is_used[1::2] = batch.origins.column("session")[selection] != 0
        slot_types = slot_types[is_used]
        causes = causes[is_used]
    by_type = {type_id: columns for type_id, columns in events.items() if columns.count}
    if answered.count:
        by_type[_ANSWERED] = answered
    return EventColumns(MixedRecords(EVENTS, slot_types.tobytes(), by_type), causes)
