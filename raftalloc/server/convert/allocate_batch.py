"""Implement Allocator.AllocateBatch on top of the columnar format of Allocator.Apply.

AllocateBatch has one message per request and response, and Apply has columns of integers. This
module translates between them as bytes, without a message object per row:

    requests -> `parse` -> commands -> (decided) -> ApplyResponse -> `build_response` -> responses

The byte-level steps are in `batch_splicing`.

A batch that is very small or cannot be spliced, such as one with idempotency keys or an
invalid request, is parsed row by row instead. Both ways give the same commands.
"""

from dataclasses import dataclass
from operator import concat
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from raftalloc.api import unparsed
from raftalloc.api.v1.allocator_pb2 import (
    AllocateBatchRequest,
    AllocateResponse,
    ApplyResponse,
)
from raftalloc.api.v1.types_pb2 import Rejection
from raftalloc.client.batching import columns
from raftalloc.core import work
from raftalloc.errors import Forbidden
from raftalloc.server.convert import batch_request, batch_splicing
from raftalloc.server.item_counts import BATCH_MAX
from raftalloc.server.rpc import parse_message
from raftalloc.server.status import OVERLOADED
from raftalloc.server.unknown_fields import reject_top_level_unknown_fields

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message

    from raftalloc.core.model.commands import Allocate
    from raftalloc.server.convert.batch_request import Check
    from raftalloc.server.convert.request_cache import RequestCache


@dataclass(frozen=True, slots=True)
class ParsedRequests:
    """A parsed AllocateBatchRequest.

    Attributes:
        rows: The commands to submit.
        forms: Serialized requests without their idempotency field.
        form: Shape (rows,). Each row's zero-based index into `forms`.
    """

    rows: batch_request.ParsedBatch
    forms: Sequence[bytes]
    form: Sequence[int]


def parse(request: Message, principal: str, cache: RequestCache, check: Check) -> ParsedRequests:
    """Convert an AllocateBatchRequest or its `unparsed` variant.

    Raises InvalidRequest or Forbidden for the first invalid request.
    """
    reject_top_level_unknown_fields(request)
    encoded_requests = unparsed.as_type(unparsed.BatchRequest, request).requests
    columnar = _parse_columnar(encoded_requests, principal, cache, check)
    if columnar is not None:
        return columnar
    # Row by row. Each request is its own form, even if it equals another.
    requests = parse_message(AllocateBatchRequest, request.SerializeToString()).requests
    envelopes = cache.parse_batch(requests, principal)
    row_numbers = range(len(requests))
    commands = [cast("Allocate", envelope.command) for envelope in envelopes]
    for row, command in enumerate(commands):
        try:
            check(command)
        except Forbidden as error:
            raise Forbidden(f"requests[{row}].{error}") from error
    agent_types = [command.agent_type for command in commands]
    rows = batch_request.ParsedBatch(
        len(envelopes), principal, agent_types, envelopes, row_numbers, failures={}
    )
    return ParsedRequests(rows, list(map(columns.serialize_form, requests)), row_numbers)


def _parse_columnar(
    requests: Sequence[bytes], principal: str, cache: RequestCache, check: Check
) -> ParsedRequests | None:
    """Parse the batch as columns, or return None if it needs row-by-row validation."""
    if not 0 < len(requests) <= BATCH_MAX:
        return None
    work.spend(2 * len(requests))
    apply_request, forms, form_by_row = batch_splicing.to_columns(requests)
    rows = batch_request.parse_columnar(apply_request, principal, cache, check)
    return None if rows is None else ParsedRequests(rows, forms, form_by_row)


def build_response(requests: ParsedRequests, applied: ApplyResponse) -> Any:
    """Build an `unparsed` AllocateBatchResponse whose rows equal single Allocate responses."""
    shared_fields = columns.GrantDecoder(requests.forms, applied).serialize_shared_fields
    # A positive `place` is a grant's one-based placement. The other rows are replaced below.
    suffixes = [
        shared_fields(form, place - 1) if place > 0 else b""
        for form, place in zip(work.counted(requests.form, 5), applied.place[:], strict=True)
    ]
    suffix_sizes = np.array(list(map(len, suffixes)))
    # Encoding copies all of `applied`, whose size an array's members dominate.
    prefixes = (
        batch_splicing.encode_prefixes(applied, suffix_sizes) if suffix_sizes.any() else suffixes
    )
    responses = list(map(concat, prefixes, suffixes))
    for other in applied.others:
        work.spend(3 + 2 * len(other.allocate.granted.allocations))
        response = other.allocate
        if other.HasField("failure"):  # A new request beside retries, while new work is refused.
            remedy = "send this request again later"
            rejection = Rejection(code=OVERLOADED, message=other.failure.message, remedy=remedy)
            response = AllocateResponse(rejected=rejection)
        responses[other.row] = response.SerializeToString()
    return unparsed.BatchResponse(responses=responses, index=applied.index)
