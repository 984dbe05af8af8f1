"""Encode Allocator.Apply outcomes and allocation listings as columns.

allocator.proto describes both formats. Common rows need no per-row objects. A row that the columns
cannot represent becomes a message in `others`; a failed row carries the same details as the status
of a single call.

The `place` column of an ApplyResponse gives each row's outcome. For example, `[1, 0, -1, 1]` means
that rows 0 and 3 were granted at `places[0]`, row 1 was released or renewed, and row 2 is in
`others`. A *place* is a node with its providers and GPU numbers. A renewal is in the columns only if
the caller asked for `brief_renewals`.

`build_response` uses three kinds of index:

    row        into the request, and so into the response
    offset     into the submitted commands, which lack the invalid rows and may have been sorted
    position   into `result.granted.batch`, the allocations that were granted or renewed

For the rows [invalid, release, allocate], the grant has row 2, offset 1 and position 0.

The second half of the module, from `fill_columns`, is independent of the first. It encodes existing
allocations as an `AllocationColumns` message.
"""

from bisect import bisect_left
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2
from raftalloc.api.v1.allocator_pb2 import AllocationColumns
from raftalloc.core import work
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.decide.allocations import not_live_rejection
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes
from raftalloc.core.model.commands import Allocate, CommandEnvelope, Release, Renew
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, REJECTED
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import (
    STRING_COLUMNS,
    AllocationBatch,
    build_listing,
    fits_listing,
)
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.core.state.fleet.locations import LOCATIONS_MAX, Location
from raftalloc.server.convert import responses
from raftalloc.server.convert.batch_request import BATCH_COST, ParsedBatch
from raftalloc.server.convert.responses import allocate_response
from raftalloc.server.status import ERROR, error_details, error_to_status, rejection_to_error

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftalloc.core.columnar.columns import Column, Mask
    from raftalloc.core.model.records import Outcome, PendingRequestView
    from raftalloc.core.query.allocation_columns import Listing
    from raftalloc.core.state.root import State
    from raftalloc.service.leader.proposer import ProposalResult

_DONE_PLACE: Final = 0
"""The `place` of a row that was released or renewed."""
IN_OTHERS: Final = -1
"""The `place` of a row whose outcome is a message in `others`."""
_GRANT_COLUMNS: Final = {
    "id": "allocation_id",
    "token": "fencing_token",
    "expires_ms": "expires_ms",
    "ends_ms": "ends_ms",
}
"""Maps the per-grant columns of the allocation table to response fields."""
_TRANSITION_COLUMNS: Final = ("preempt_ms", "replacement", "replaces")
"""Zero in a new grant unless it is already being preempted or is part of a migration."""
_LENGTH_DELIMITED: Final = 2
"""The wire type of a packed column."""
_LISTING_COLUMNS: Final = {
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


class _Candidates(NamedTuple):
    """Masks of the outcomes that the columns may be able to represent."""

    is_grant: Mask
    is_release: Mask
    is_renewal: Mask


_SORTED_POSITIONS_MIN: Final = 32
_SORTED_QUEUE_MAX: Final = 100_000
"""Unlike the scans, a sort cannot pause for the event loop."""


def build_response(
    state: State, rows: ParsedBatch, result: ProposalResult | None
) -> allocator_pb2.ApplyResponse:
    """Build the outcome of every row. `result` is None if no row was valid.

    `state` is the current state. A renewal of an allocation that ended later in the same entry is left
    without its allocation; see `incomplete_renewals`.
    """
    work.spend(BATCH_COST)
    message = allocator_pb2.ApplyResponse(principal=rows.principal, agent_types=rows.agent_types)
    table = _ResponseColumns(rows.count)
    others = {row: _failed_row(row, error) for row, error in rows.failures.items()}
    if result is not None:
        message.index = result.index
        message.at_ms = result.at_ms
        part_start = 0
        other_offsets: list[int] = []
        outcomes = result.outcomes
        is_whole_request = rows.row_numbers == range(rows.count)  # `arange` is much faster.
        row_numbers = np.arange(rows.count) if is_whole_request else np.array(rows.row_numbers)
        # A part is a run of consecutive outcomes: columns from the core's fast path, or objects.
        parts = outcomes.parts if isinstance(outcomes, Outcomes) else (outcomes,)
        for part in parts:
            candidates = _classify_outcomes(state, rows, part, part_start)
            part_end = part_start + len(candidates.is_grant)
            is_encoded = table.add(row_numbers[part_start:part_end], candidates, result, part_start)
            other_offsets += (part_start + np.flatnonzero(~is_encoded)).tolist()
            part_start = part_end
        pending = _look_up_queued(state, result, other_offsets)
        for offset in other_offsets:
            row = rows.row_numbers[offset]
            others[row] = _row_outcome(row, state, rows.envelopes[offset], result, offset, pending)
    # Merging encoded bytes fills the repeated fields without a Python object per value.
    message.MergeFromString(table.serialize())
    for row in sorted(others):
        work.spend(3 + 2 * len(others[row].allocate.granted.allocations))
        message.others.append(others[row])
    return message


def _classify_outcomes(
    state: State, rows: ParsedBatch, part: OutcomeColumns | Sequence[Outcome], offset: int
) -> _Candidates:
    """Find the single grants, simple releases and brief renewals in a part that starts at `offset`."""
    if isinstance(part, OutcomeColumns):
        is_done = part.status == DONE
        # A renewal's outcome has a fencing token; a release's has none.
        has_token = part.token != 0
        return _Candidates(
            is_grant=(part.status == GRANTED) & (part.count == 1),
            is_release=is_done & ~has_token,
            is_renewal=is_done & has_token & rows.brief_renewals,
        )
    envelopes = rows.envelopes[offset : offset + len(part)]
    flags_by_outcome = [
        (
            _is_single_grant(envelope, outcome)
            and not _has_unrequested_end(state, envelope, outcome),
            _is_simple_release(state, envelope, outcome),
            _is_renewal(envelope, outcome),
        )
        for envelope, outcome in zip(envelopes, work.counted(part, 10), strict=True)
    ]
    is_grant, is_release, is_renewal = np.array(flags_by_outcome).T  # One mask per flag.
    return _Candidates(is_grant, is_release, is_renewal & rows.brief_renewals)


def incomplete_renewals(
    message: allocator_pb2.ApplyResponse, rows: ParsedBatch
) -> Iterator[tuple[allocator_pb2.RowOutcome, int]]:
    """Yield (outcome, allocation id) for each renewal whose allocation ended later in the same entry.

    The caller fills these in from the event store. `rows.row_numbers` must be ascending.
    """
    for other in message.others:
        if other.WhichOneof("outcome") == "renew" and not other.renew.allocation.id:
            command = rows.envelopes[bisect_left(rows.row_numbers, other.row)].command
            assert isinstance(command, Renew), "a renew outcome must come from a Renew command"
            yield other, command.allocation_id


class _ResponseColumns:
    """Accumulates the columns of an ApplyResponse.

    Every row starts as `IN_OTHERS`, and `add` overwrites those that the columns can represent. Until
    `serialize`, a grant's `_place` is a one-based index into `_places`, which may have unused entries.
    """

    def __init__(self, count: int) -> None:
        self._place = np.full(count, IN_OTHERS, np.int64)
        self._columns = [np.zeros(count, np.int64) for _ in _GRANT_COLUMNS]
        self._places: Sequence[Location] = ()

    def add(
        self, rows: Column, candidates: _Candidates, result: ProposalResult, offset: int
    ) -> Mask:
        """Record the outcomes from `offset` on, and return a mask of those fully encoded.

        `rows` has the response row of each outcome. The masks are parallel to it.
        """
        is_grant, is_release, is_renewal = candidates
        self._place[rows[is_release]] = _DONE_PLACE
        allocations = result.granted.batch
        if len(allocations):
            all_positions = result.granted.single_positions(offset, offset + len(rows))
            # `selected` indexes `rows`. An outcome has position -1 unless it has one allocation.
            (selected,) = ((is_grant | is_renewal) & (all_positions >= 0)).nonzero()
            positions = all_positions[selected]
            # The response has one grant time for all rows, and no preemption or migration columns.
            is_granted_now = allocations.column("granted_ms")[positions] == result.at_ms
            is_simple = is_renewal[selected] | is_granted_now
            for name in _TRANSITION_COLUMNS:
                is_simple &= allocations.column(name)[positions] == 0
            selected = selected[is_simple]
            positions = positions[is_simple]
            simple_rows = rows[selected]
            # Every part has the same `result`, so this list is the same in each call.
            self._places = allocations.locations
            grant_places = 1 + allocations.location_index[positions]
            self._place[simple_rows] = np.where(is_grant[selected], grant_places, _DONE_PLACE)
            for name, column in zip(_GRANT_COLUMNS, self._columns, strict=True):
                column[simple_rows] = allocations.column(name)[positions]
        encoded: Mask = self._place[rows] != IN_OTHERS
        return encoded

    def serialize(self) -> bytes:
        """Serialize the columns and their placements, in order of first reference."""
        message = unparsed.ApplyResponse()
        place = self._place.copy()
        if self._places:
            (grants,) = (place > 0).nonzero()
            # Send only the locations that a row refers to, and number them again from 1.
            used_locations, new_indexes = distinct(place[grants] - 1)
            place[grants] = 1 + new_indexes
            message.places.extend(map(_place_bytes, map(self._places.__getitem__, used_locations)))
            for field, column in zip(_GRANT_COLUMNS.values(), self._columns, strict=True):
                if np.count_nonzero(column):  # A column of zeros is omitted.
                    getattr(message, field).append(varints.write(column))
        message.place.append(varints.write(place))
        return bytes(message.SerializeToString())


@lru_cache(LOCATIONS_MAX)
def _place_bytes(place: Location) -> bytes:
    work.spend(5)
    return allocator_pb2.ApplyResponse.Place(
        node_id=place.node_id, suppliers=place.suppliers, devices=place.devices
    ).SerializeToString()


def _is_renewal(envelope: CommandEnvelope, outcome: Outcome) -> bool:
    """Return whether this is a first-time renewal. A `replayed` outcome answers a retry."""
    return not outcome.replayed and outcome.status == DONE and isinstance(envelope.command, Renew)


def _is_single_grant(envelope: CommandEnvelope, outcome: Outcome) -> bool:
    """Return whether this is a first-time grant that the client can rebuild from its request."""
    command = envelope.command
    if outcome.replayed or outcome.status != GRANTED or not isinstance(command, Allocate):
        return False
    # With alternatives, GPU memory or a named reservation, the grant has values that the request lacks.
    return command.count == 1 and not (command.terms.has_options or command.reservation)


def _has_unrequested_end(state: State, envelope: CommandEnvelope, outcome: Outcome) -> bool:
    """Return whether a reservation or a default duration gave the request an end time.

    Such a grant is sent as a full message.
    """
    command = envelope.command
    if not isinstance(command, Allocate) or command.duration_ms or command.reservation_id:
        return False
    # A grant's `subject` is its allocation ID.
    table_row = state.allocations.row(outcome.subject)
    return table_row >= 0 and state.allocations.get(table_row, "ends_ms") > 0


def _is_simple_release(state: State, envelope: CommandEnvelope, outcome: Outcome) -> bool:
    """Return whether this is a first-time release of an allocation with no replacement."""
    if outcome.replayed or outcome.status != DONE or not isinstance(envelope.command, Release):
        return False
    return not _replacement(state, envelope.command)


def _replacement(state: State, command: Release) -> int:
    """Return the id that replaced a released allocation in a migration, or 0."""
    return state.allocations.tombstones.replacement_of(command.allocation_id)


def _look_up_queued(
    state: State, result: ProposalResult, offsets: list[int]
) -> dict[int, PendingRequestView]:
    """Return the queued requests by ID, if there are so many that one sort beats a scan for each position."""
    if len(offsets) < _SORTED_POSITIONS_MIN:
        return {}
    outcomes = (result.outcomes[offset] for offset in work.counted(offsets, 3))
    queued = [outcome.subject for outcome in outcomes if outcome.status == QUEUED]
    if len(queued) < _SORTED_POSITIONS_MIN or len(state.queue.requests) > _SORTED_QUEUE_MAX:
        return {}
    return {each.request_id: each for each in views.pending_by_ids(state, queued)}


def _row_outcome(
    row: int,
    state: State,
    envelope: CommandEnvelope,
    result: ProposalResult,
    offset: int,
    pending: dict[int, PendingRequestView],
) -> allocator_pb2.RowOutcome:
    """Build the message that a single call would have returned for this row."""
    work.spend(10)
    outcome = result.outcomes[offset]
    command = envelope.command
    message = allocator_pb2.RowOutcome(row=row)
    if isinstance(command, Allocate):
        # This covers a rejection too. Building and copying each cost work per allocation.
        response = allocate_response(state, envelope, result, offset, pending.get(outcome.subject))
        work.spend(2 * outcome.count)
        message.allocate.CopyFrom(response)
        work.spend(2 * outcome.count)
    elif outcome.status == REJECTED:
        assert outcome.rejection is not None, "a rejected outcome must have a rejection"
        return _failed_row(
            row, rejection_to_error(add_rejection_details(state, envelope, outcome.rejection))
        )
    elif isinstance(command, Release):
        message.release.index = outcome.index
        message.release.replacement_id = _replacement(state, command)
    elif outcome.replayed and not result.granted[offset]:
        return _failed_row(row, rejection_to_error(not_live_rejection(state, outcome.subject)))
    else:
        message.renew.index = outcome.index
        message.renew.replayed = outcome.replayed
        # One record, or none if the allocation ended later in the same entry.
        for record in result.granted[offset]:
            message.renew.allocation.CopyFrom(responses.allocation_to_proto(record))
    return message


def failure_to_proto(error: Exception) -> allocator_pb2.Failure:
    """Convert an exception to a Failure with the same details as its gRPC status."""
    status = error_to_status(error)
    return allocator_pb2.Failure(
        error=str(dict(status.trailing)[ERROR]), message=status.text, rejection=error_details(error)
    )


def _failed_row(row: int, error: Exception) -> allocator_pb2.RowOutcome:
    work.spend(25)
    return allocator_pb2.RowOutcome(row=row, failure=failure_to_proto(error))


def fill_columns(
    message: AllocationColumns,
    state: State,
    ids: Column,
    rows: Column,
    waiting: Iterable[tuple[int, PendingRequestView]] = (),
) -> None:
    """Fill `message` with the allocations and pending requests in `ids`.

    Response row i describes `ids[i]`. `rows[i]` is its row in the state's allocation table, or -1
    if it is not live. `waiting` pairs each pending request with its response row.
    """
    is_live = rows >= 0
    # A simple row is a live allocation that the columns can represent. The rest go to `others`.
    is_simple = is_live.copy()
    is_simple[is_live] = fits_listing(state, rows[is_live])
    others = list(_fallback_rows(state, np.flatnonzero(is_live & ~is_simple), rows))
    for row, pending in waiting:
        allocation = responses.pending_to_proto(pending)
        others.append(AllocationColumns.Other(row=row, allocation=allocation))
    message.others.extend(sorted(others, key=lambda other: other.row))
    simple_response_rows = np.flatnonzero(is_simple)
    listed = build_listing(state, rows[simple_response_rows])
    message.texts.extend(listed.strings)
    # A holding is a distinct set of amounts and providers, which many rows can share.
    for holding in listed.holdings:
        message.holdings.add(resources=dict(holding.demand), providers=dict(holding.providers))
    message.MergeFromString(b"".join(_encode_columns(listed, simple_response_rows, ids)))


def _fallback_rows(
    state: State, row_numbers: Column, rows: Column
) -> Iterator[AllocationColumns.Other]:
    """Yield full messages for the response rows `row_numbers`, which the columns cannot represent.

    `rows` maps response rows to rows of the allocation table.
    """
    if not len(row_numbers):  # The common case.
        return
    allocations = AllocationBatch(state, rows[row_numbers])
    for position, row in enumerate(row_numbers.tolist()):
        yield AllocationColumns.Other(
            row=row, allocation=responses.allocation_to_proto(allocations.record(position))
        )


def _encode_columns(listed: Listing, row_numbers: Column, ids: Column) -> Iterator[bytes]:
    """Yield the columns in wire format, copied from the arrays without building lists.

    `listed` has only the response rows `row_numbers`. A column of zeros is omitted.
    """
    yield _encode_field("id", ids)
    # `holding` counts from 1. Its 0 tells the client to ignore the other columns of that row.
    yield _encode_field("holding", _scatter(listed.holding + 1, row_numbers, len(ids)))
    for name, source in _LISTING_COLUMNS.items():
        column = listed.columns[source]
        if source in STRING_COLUMNS:
            column = column + 1  # The listing marks an empty text with -1, and the message with 0.
        if not column.any():
            continue
        if (column == column[0]).all():  # A single value stands for every row.
            yield _encode_field(name, column[:1])
        else:
            yield _encode_field(name, _scatter(column, row_numbers, len(ids)))


def _scatter(column: Column, row_numbers: Column, count: int) -> Column:
    """Scatter `column` into a zero-filled array of shape (count,)."""
    if len(row_numbers) == count:
        return column
    expanded = np.zeros(count, np.int64)
    expanded[row_numbers] = column
    return expanded


def _encode_field(name: str, column: Column) -> bytes:
    """Encode a packed fixed-width field: its tag, its length and the little-endian values."""
    field = AllocationColumns.DESCRIPTOR.fields_by_name[name]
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
