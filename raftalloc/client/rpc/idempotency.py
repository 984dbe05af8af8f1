"""Write sequence numbers into requests, and recognize the responses that concern their session."""

from itertools import islice
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from google.protobuf.message import Message

    from raftalloc.client.rpc.sessions import SequenceRange

KEY_EXPIRED: Final = "KEY_EXPIRED"
_MALFORMED: Final = "INVALID_REQUEST"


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
    for sequence_range in sequence_ranges:
        row = allocator_pb2.ApplyRequest(
            session=[sequence_range.session], acknowledged=[sequence_range.acknowledged]
        )
        # Parsing repeated bytes is much faster than appending each value.
        packed.MergeFromString(row.SerializeToString() * sequence_range.count)
        packed.sequence.extend(
            range(sequence_range.first, sequence_range.first + sequence_range.count)
        )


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
