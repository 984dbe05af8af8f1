"""Implement Allocator.AllocateBatch on top of the columnar format of Allocator.Apply.

Concatenating serialized protobuf messages merges their fields (Protocol Buffers, "Encoding", Last
One Wins). A request is therefore a shared body (its `form`) followed by its idempotency field, and
a grant is a few integers followed by a shared suffix. Rows are split and joined as bytes, without a
message object per row.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import pairwise
from operator import concat
from typing import TYPE_CHECKING, Any, Final, cast

import numpy as np

from raftalloc.api import unparsed
from raftalloc.api.v1.allocator_pb2 import (
    AllocateBatchRequest,
    AllocateResponse,
    ApplyResponse,
    Granted,
)
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.client.batching import columns
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.columns import repeated
from raftalloc.server.convert import batch_request
from raftalloc.server.convert.request_cache import BATCH_MAX
from raftalloc.server.convert.requests import no_surplus
from raftalloc.server.rpc import parsed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.commands import Allocate
    from raftalloc.server.auth import Roles
    from raftalloc.server.convert.request_cache import Forms

_NUMBER: Final = rb"([\x80-\xff]{0,9}[\x00-\x7f])"
_ATTEMPT: Final = re.compile(rb"\x7a([\x04-\x16])\x08%s\x10%s\Z" % (_NUMBER, _NUMBER))
"""Matches a trailing `idempotency {session, sequence}`, the last field of a simple request."""
_ATTEMPT_BYTES_MAX: Final = 24
_NESTED: Final = 2
"""Wire type of a nested message. Varints have wire type 0."""
_COLUMNS: Final = {
    Allocation.ID_FIELD_NUMBER: "allocation_id",
    Allocation.REQUEST_ID_FIELD_NUMBER: "allocation_id",
    Allocation.FENCING_TOKEN_FIELD_NUMBER: "fencing_token",
    Allocation.EXPIRES_MS_FIELD_NUMBER: "expires_ms",
    Allocation.ENDS_MS_FIELD_NUMBER: "ends_ms",
}
"""Maps each per-grant field number to its ApplyResponse column."""


@dataclass(frozen=True, slots=True)
class Requests:
    """A parsed AllocateBatchRequest.

    Attributes:
        forms: Serialized requests without their idempotency field.
        form: Shape (rows,). Each row's zero-based index into `forms`.
    """

    rows: batch_request.Rows
    forms: Sequence[bytes]
    form: Sequence[int]


def read(request: Message, principal: str, forms: Forms, roles: Roles) -> Requests:
    """Convert an AllocateBatchRequest or its `unparsed` variant.

    Raises InvalidRequest or Forbidden for the first invalid request.
    """
    no_surplus(request)
    found = _whole(unparsed.as_type(unparsed.BatchRequest, request).requests, principal, forms)
    if found is not None:
        return found
    requests = parsed(AllocateBatchRequest, request.SerializeToString()).requests
    roles.check(requests, principal, batch=True)
    asked, each = forms.batch(requests, principal), range(len(requests))
    agent_types = [cast("Allocate", one.command).agent_type for one in asked]
    rows = batch_request.Rows(len(asked), principal, agent_types, asked, each, {})
    return Requests(rows, list(map(columns.form_of, requests)), each)


def _whole(requests: Sequence[bytes], principal: str, forms: Forms) -> Requests | None:
    """Parse the batch as columns, or return None if it needs row-by-row validation."""
    if not 0 < len(requests) <= BATCH_MAX:
        return None
    asked, sessions, sequences = zip(*map(_apart, requests[:]), strict=True)
    places = {data: place for place, data in enumerate(dict.fromkeys(asked))}
    form = list(map(places.__getitem__, asked))
    columns = unparsed.ApplyRequest(
        forms=list(places),
        form=[varints.write(np.array(form) + 1)],
        session=[b"".join(sessions)],
        sequence=[b"".join(sequences)],
    )
    rows = batch_request.whole(columns, principal, forms)
    return None if rows is None else Requests(rows, list(places), form)


def _apart(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a request into its body and its session and sequence varints.

    If the end of a string only resembles an idempotency field, the body is cut mid-field and fails
    to parse, so a false match is safe.
    """
    found = _ATTEMPT.search(data, len(data) - _ATTEMPT_BYTES_MAX)
    if found is not None:
        length, session, sequence = found.groups()
        if length[0] == 2 + len(session) + len(sequence):
            return data[: found.start()], session, sequence
    return data, b"\0", b"\0"


def answer_of(requests: Requests, told: ApplyResponse) -> Any:
    """Build an `unparsed` AllocateBatchResponse whose rows equal single Allocate responses."""
    shared = columns.Grants(requests.forms, told).shared
    rests = [
        shared(form, place - 1) if place > 0 else b""
        for form, place in zip(requests.form, told.place[:], strict=True)
    ]
    responses = list(map(concat, _heads(told, np.array(list(map(len, rests)))), rests))
    for other in told.others:
        responses[other.row] = other.allocate.SerializeToString()
    return unparsed.BatchResponse(responses=responses, index=told.index)


def _heads(told: ApplyResponse, rest: Column) -> list[bytes]:
    """Encode each AllocateResponse up to its shared suffix. The prefix is all varints."""
    columns, size = unparsed.as_type(unparsed.ApplyResponse, told), rest.copy()
    numbers: list[Column] = []

    def prepend(tag: int, values: Column) -> None:
        numbers[:0] = repeated(tag, len(rest)), values.copy()
        size[:] += varints.sizes(numbers[0][:1]) + varints.sizes(values)

    for field, name in _COLUMNS.items():
        for data in getattr(columns, name):
            prepend(field << 3, varints.read(data))
    prepend(Granted.ALLOCATIONS_FIELD_NUMBER << 3 | _NESTED, size)
    prepend(AllocateResponse.GRANTED_FIELD_NUMBER << 3 | _NESTED, size)
    prepend(AllocateResponse.INDEX_FIELD_NUMBER << 3, repeated(told.index, len(rest)))
    data = varints.write(np.stack(numbers, axis=1).reshape(-1))
    return [data[start:end] for start, end in pairwise([0, *(size - rest).cumsum().tolist()])]
