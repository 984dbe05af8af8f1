"""Write sequence numbers into requests, and recognize the responses that concern their session."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from google.protobuf.message import Message

    from raftalloc.client.rpc.sessions import SequenceRange
    from raftalloc.errors import RaftallocError

KEY_EXPIRED: Final = "KEY_EXPIRED"
_MALFORMED: Final = "INVALID_REQUEST"
_ACKNOWLEDGED_FIELDS: Final = (
    f"field {types_pb2.Idempotency.ACKNOWLEDGED_FIELD_NUMBER}",
    f"field {allocator_pb2.ApplyRequest.ACKNOWLEDGED_FIELD_NUMBER}",
)
"""How a server before 0.4.0 names the fields when it rejects them as unknown."""


def empty_idempotencies(requests: Iterable[Message]) -> list[types_pb2.Idempotency]:
    """Return the idempotency fields that the caller left empty."""
    fields = [request.idempotency for request in requests if hasattr(request, "idempotency")]
    return [field for field in fields if not (field.session or field.key)]


def fill_idempotencies(
    fields: Iterable[types_pb2.Idempotency], sequence_ranges: Sequence[SequenceRange]
) -> None:
    """Give each field the next sequence number of the ranges."""
    remaining = iter(fields)
    for sequence_range in sequence_ranges:
        for offset, field in enumerate(islice(remaining, sequence_range.count)):
            field.session = sequence_range.session
            field.sequence = sequence_range.first + offset
            field.acknowledged = sequence_range.acknowledged


def fill_columns(
    packed: allocator_pb2.ApplyRequest, sequence_ranges: Sequence[SequenceRange]
) -> None:
    """Give each row the next sequence number of the ranges."""
    # An older server rejects the column even if it holds only zeros.
    acknowledges = any(sequence_range.acknowledged for sequence_range in sequence_ranges)
    for sequence_range in sequence_ranges:
        row = allocator_pb2.ApplyRequest(
            session=[sequence_range.session],
            acknowledged=[sequence_range.acknowledged] if acknowledges else [],
        )
        # Parsing repeated bytes is much faster than appending each value.
        packed.MergeFromString(row.SerializeToString() * sequence_range.count)
        packed.sequence.extend(
            range(sequence_range.first, sequence_range.first + sequence_range.count)
        )


def is_acknowledgement_unknown(error: RaftallocError, sent: Sequence[SequenceRange]) -> bool:
    """Return whether a server rejected an acknowledgement, as after a restore onto an older release."""
    has_acknowledged = any(sequence_range.acknowledged for sequence_range in sent)
    is_unknown = isinstance(error, InvalidRequest) and error.field.endswith(_ACKNOWLEDGED_FIELDS)
    return has_acknowledged and is_unknown


def is_session_expired(response: Message) -> bool:
    """Return whether the entire request was rejected because its session is gone."""
    if isinstance(response, allocator_pb2.AllocateBatchResponse):
        return bool(response.responses) and all(map(is_session_expired, response.responses))
    if isinstance(response, allocator_pb2.AllocateResponse):
        return response.rejected.code == KEY_EXPIRED
    if not isinstance(response, allocator_pb2.ApplyResponse):
        return False
    if len(response.others) != len(response.place):
        return False
    # Malformed and forbidden rows are rejected before the session is checked.
    authorized = [row for row in response.others if row.failure.error != "Forbidden"]
    codes = {row.allocate.rejected.code or row.failure.rejection.code for row in authorized}
    return codes - {_MALFORMED} == {KEY_EXPIRED}
