"""Allocator.AllocateBatch: a message for each request and each answer, by way of the columns of Allocator.Apply.

Both directions lean on one rule: two messages, one behind the other, are the message with the fields of both (Protocol
Buffers, "Encoding", Last One Wins). A request is what it asks for and then which attempt it is; a grant is its numbers
and then what it has in common with many. So nothing is parsed or made for a row but a few pieces of bytes.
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
"""`idempotency {session, sequence}` at the end of a request, where protobuf puts it in those that are plain."""
_ATTEMPT_BYTES_MAX: Final = 24
_NESTED: Final = 2
"""The wire type of a message; that of a number is 0."""
_COLUMNS: Final = {
    Allocation.ID_FIELD_NUMBER: "allocation_id",
    Allocation.REQUEST_ID_FIELD_NUMBER: "allocation_id",
    Allocation.FENCING_TOKEN_FIELD_NUMBER: "fencing_token",
    Allocation.EXPIRES_MS_FIELD_NUMBER: "expires_ms",
    Allocation.ENDS_MS_FIELD_NUMBER: "ends_ms",
}
"""What differs from grant to grant, and the column of an ApplyResponse that has it."""


@dataclass(frozen=True, slots=True)
class Requests:
    """What was read. forms: requests without their idempotency. form: (rows,), which of these each is, from 0."""

    rows: batch_request.Rows
    forms: Sequence[bytes]
    form: Sequence[int]


def read(request: Message, principal: str, forms: Forms, roles: Roles) -> Requests:
    """An AllocateBatchRequest, `unparsed` or not. Raises InvalidRequest or Forbidden for the first that is wrong."""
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
    """None where any needs a look of its own."""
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
    """Its form, and session and sequence as varints.

    Where the end of a text merely looks like an attempt, what is left ends within a field: it does not parse.
    """
    found = _ATTEMPT.search(data, len(data) - _ATTEMPT_BYTES_MAX)
    if found is not None:
        length, session, sequence = found.groups()
        if length[0] == 2 + len(session) + len(sequence):
            return data[: found.start()], session, sequence
    return data, b"\0", b"\0"


def answer_of(requests: Requests, told: ApplyResponse) -> Any:
    """An `unparsed` AllocateBatchResponse: for each request what a call of its own would have answered."""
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
    """Of each row an AllocateResponse up to the `rest` bytes that end its allocation: all of it is varints."""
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
