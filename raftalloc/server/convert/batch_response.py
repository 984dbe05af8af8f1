"""Encode Allocator.Apply outcomes and allocation listings as columns.

allocator.proto describes both formats. Common rows need no per-row objects. A row that the columns
cannot represent becomes a message in `others`; a failed row carries the same details as the status
of a single call.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.results import Answers, Outcomes
from raftalloc.core.model.commands import Allocate, Asked, Release, Renew
from raftalloc.core.model.records import DONE, GRANTED, REJECTED
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import TEXTS, Held, is_usual, listing
from raftalloc.core.query.rejection_details import as_told
from raftalloc.core.state.fleet import PLACES_MAX, Place
from raftalloc.server.convert import responses
from raftalloc.server.convert.batch_request import Rows
from raftalloc.server.convert.responses import allocate_response
from raftalloc.server.status import ERROR, detail_of, rejected, status_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.records import Outcome, Waiting
    from raftalloc.core.query.allocation_columns import Listing
    from raftalloc.core.state.fleet import Mask
    from raftalloc.core.state.root import State
    from raftalloc.service.leader.proposer import Answer

IN_OTHERS: Final = -1
_GRANTED: Final = {
    "id": "allocation_id",
    "token": "fencing_token",
    "expires_ms": "expires_ms",
    "ends_ms": "ends_ms",
}
"""Maps the per-grant columns of the allocation table to response fields."""
_UNUSUAL: Final = ("preempt_ms", "replacement", "replaces")
"""Zero in a new grant unless it is already being preempted or is part of a migration."""
Message = allocator_pb2.AllocationColumns
_LENGTH_DELIMITED: Final = 2
_COLUMNS: Final = {
    "node_id": "node",
    "devices": "devices",
    "agent_id": "agent",
    "agent_type": "agent_type",
    "workflow_id": "workflow",
    "principal": "principal",
    "priority": "priority",
    "request_id": "request_id",
    "fencing_token": "token",
    "granted_ms": "granted_ms",
    "expires_ms": "expires_ms",
    "ends_ms": "ends_ms",
    "lease_ttl_ms": "lease_ttl_ms",
    "index": "index",
}
"""Maps message fields to listing columns."""


def answer_of(state: State, rows: Rows, answer: Answer | None) -> allocator_pb2.ApplyResponse:
    """Build the outcome of every row. `result` is None if no row was valid.

    `state` is the current state. A retried renewal of an allocation that has since ended is left
    without its allocation; see `incomplete_renewals`.
    """
    message = allocator_pb2.ApplyResponse(principal=rows.principal, agent_types=rows.agent_types)
    table = _Table(rows.count)
    others = {row: _failed(row, error) for row, error in rows.failures.items()}
    if answer is not None:
        message.index, message.at_ms = answer.index, answer.at_ms
        at, outcomes = 0, answer.outcomes
        places = np.arange(rows.count) if len(rows.places) == rows.count else np.array(rows.places)
        for part in outcomes.parts if isinstance(outcomes, Outcomes) else (outcomes,):
            given, back, renewed = _sorts(state, rows, part, at)
            said = table.take(places[at : at + len(given)], given, back, renewed, answer, at)
            for each in (at + np.flatnonzero(~said)).tolist():
                row = rows.places[each]
                others[row] = _told(row, state, rows.asked[each], answer, each)
            at += len(given)
    message.MergeFromString(table.as_bytes())
    message.others.extend(others[row] for row in sorted(others))
    return message


def _sorts(
    state: State, rows: Rows, part: Answers | Sequence[Outcome], at: int
) -> tuple[Mask, Mask, Mask]:
    """Return masks of candidate single grants, simple releases and brief renewals."""
    if isinstance(part, Answers):
        granted, back = part.status == GRANTED, part.token == 0
        return granted & (part.count == 1), back, ~(granted | back) & rows.brief_renewals
    given, back, renewed = np.array(
        [
            (_is_grant_of_one(*each), _is_return(state, *each), _is_renewal(*each))
            for each in zip(rows.asked[at : at + len(part)], part, strict=True)
        ]
    ).T
    return given, back, renewed & rows.brief_renewals


def lacking(
    message: allocator_pb2.ApplyResponse, rows: Rows
) -> Iterator[tuple[allocator_pb2.RowOutcome, int]]:
    """Yield (outcome, allocation id) for ended allocations, which only the event store has."""
    for other in message.others:
        if other.WhichOneof("outcome") == "renew" and not other.renew.allocation.id:
            command = rows.asked[bisect_left(rows.places, other.row)].command
            assert isinstance(command, Renew), "a renew outcome must come from a Renew command"
            yield other, command.allocation_id


class _Table:
    """Accumulates the columns of an ApplyResponse."""

    def __init__(self, count: int) -> None:
        self._place = np.full(count, IN_OTHERS, np.int64)
        self._columns = [np.zeros(count, np.int64) for _ in _GRANTED]
        self._places: Sequence[Place] = ()

    def take(
        self, rows: Column, given: Mask, back: Mask, renewed: Mask, answer: Answer, at: int
    ) -> Mask:
        """Record outcomes from `offset` on. Return a (rows,) mask of those fully encoded."""
        self._place[rows[back]] = 0
        held = answer.granted.held
        if len(held):
            positions = answer.granted.only(at, at + len(rows))
            (told,) = ((given | renewed) & (positions >= 0)).nonzero()
            its = positions[told]
            usual = renewed[told] | (held.column("granted_ms")[its] == answer.at_ms)
            for name in _UNUSUAL:
                usual &= held.column(name)[its] == 0
            told, its = told[usual], its[usual]
            self._places, there = held.places, rows[told]
            self._place[there] = (1 + held.place[its]) * given[told]
            for name, column in zip(_GRANTED, self._columns, strict=True):
                column[there] = held.column(name)[its]
        said: Mask = self._place[rows] != IN_OTHERS
        return said

    def as_bytes(self) -> bytes:
        """Serialize the columns and their placements, in order of first reference."""
        message, place = unparsed.ApplyResponse(), self._place.copy()
        if self._places:
            (grants,) = (place > 0).nonzero()
            named, which = distinct(place[grants] - 1)
            place[grants] = 1 + which
            message.places.extend(map(_place_bytes, map(self._places.__getitem__, named)))
            for field, column in zip(_GRANTED.values(), self._columns, strict=True):
                if np.count_nonzero(column):
                    getattr(message, field).append(varints.write(column))
        message.place.append(varints.write(place))
        return bytes(message.SerializeToString())


@lru_cache(PLACES_MAX)
def _place_bytes(place: Place) -> bytes:
    return allocator_pb2.ApplyResponse.Place(
        node_id=place.node_id, suppliers=place.suppliers, devices=place.devices
    ).SerializeToString()


def _is_renewal(asked: Asked, outcome: Outcome) -> bool:
    return not outcome.replayed and outcome.status == DONE and isinstance(asked.command, Renew)


def _is_grant_of_one(asked: Asked, outcome: Outcome) -> bool:
    command = asked.command
    if outcome.replayed or outcome.status != GRANTED or not isinstance(command, Allocate):
        return False
    return command.count == 1 and not command.terms.alternatives


def _is_return(state: State, asked: Asked, outcome: Outcome) -> bool:
    """Return whether this is a first-time release of an allocation with no replacement."""
    if outcome.replayed or outcome.status != DONE or not isinstance(asked.command, Release):
        return False
    return not _replacement(state, asked.command)


def _replacement(state: State, command: Release) -> int:
    """Return the id that replaced a released allocation in a migration, or 0."""
    ended = views.ended(state, command.allocation_id)
    return ended.replacement if ended is not None else 0


def _told(
    row: int, state: State, asked: Asked, answer: Answer, at: int
) -> allocator_pb2.RowOutcome:
    """Build the message that a single call would have returned for this row."""
    outcome, command = answer.outcomes[at], asked.command
    told = allocator_pb2.RowOutcome(row=row)
    if isinstance(command, Allocate):
        told.allocate.CopyFrom(allocate_response(state, asked, answer, at))
    elif outcome.status == REJECTED:
        assert outcome.rejection is not None, "a rejected outcome must have a rejection"
        return _failed(row, rejected(as_told(state, asked, outcome.rejection)))
    elif isinstance(command, Release):
        told.release.index = outcome.index
        told.release.replacement_id = _replacement(state, command)
    else:
        told.renew.index = outcome.index
        for record in answer.granted[at]:
            told.renew.allocation.CopyFrom(responses.allocation(record))
    return told


def failure(error: Exception) -> allocator_pb2.Failure:
    """Convert an exception to a Failure with the same details as its gRPC status."""
    status = status_of(error)
    return allocator_pb2.Failure(
        error=str(dict(status.trailing)[ERROR]), message=status.text, rejection=detail_of(error)
    )


def _failed(row: int, error: Exception) -> allocator_pb2.RowOutcome:
    return allocator_pb2.RowOutcome(row=row, failure=failure(error))


def fill_columns(
    message: Message,
    state: State,
    ids: Column,
    rows: Column,
    waiting: Iterable[tuple[int, Waiting]] = (),
) -> None:
    """Fill `message` with the allocations and pending requests in `ids`.

    `rows` has the allocation table row of each id, or -1 if it is not live. `waiting` pairs each
    pending request with its response row.
    """
    live = rows >= 0
    usual = live.copy()
    usual[live] = is_usual(state, rows[live])
    others = [
        *_unusual(state, np.flatnonzero(live & ~usual), rows),
        *(Message.Other(row=row, allocation=responses.waiting(each)) for row, each in waiting),
    ]
    message.others.extend(sorted(others, key=lambda other: other.row))
    places = np.flatnonzero(usual)
    found = listing(state, rows[places])
    message.texts.extend(found.texts)
    for each in found.holdings:
        message.holdings.add(resources=dict(each.demand), providers=dict(each.providers))
    message.MergeFromString(b"".join(_packed(found, places, ids)))


def _unusual(state: State, places: Column, rows: Column) -> Iterator[Message.Other]:
    """Yield full messages for allocations that the columns cannot represent."""
    if not len(places):  # The common case.
        return
    held = Held(state, rows[places])
    for position, place in enumerate(places.tolist()):
        yield Message.Other(row=place, allocation=responses.allocation(held.record(position)))


def _packed(found: Listing, places: Column, ids: Column) -> Iterator[bytes]:
    """Yield the columns in wire format, copied from the arrays without building lists."""
    yield _field("id", ids)
    yield _field("holding", _among(found.holding + 1, places, len(ids)))
    for name, source in _COLUMNS.items():
        column = found.columns[source]
        if source in TEXTS:
            column = column + 1
        if not column.any():
            continue
        is_shared = (column == column[0]).all()
        yield _field(name, column[:1] if is_shared else _among(column, places, len(ids)))


def _among(column: Column, places: Column, count: int) -> Column:
    """Scatter `column` into a zero-filled array of shape (count,)."""
    if len(places) == count:
        return column
    whole = np.zeros(count, np.int64)
    whole[places] = column
    return whole


def _field(name: str, column: Column) -> bytes:
    field = Message.DESCRIPTOR.fields_by_name[name]
    width = "<i8" if field.type == field.TYPE_SFIXED64 else "<u4"
    data = column.astype(width).tobytes()
    return _varint(field.number << 3 | _LENGTH_DELIMITED) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    data = bytearray()
    while number > 0x7F:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    data.append(number)
    return bytes(data)
