"""Cut and join serialized AllocateBatch rows, without a message object per row.

Concatenating serialized protobuf messages merges their fields (Protocol
Buffers, "Encoding", Last One Wins):

    request  = form + idempotency field    The *form* is the body, which many rows may share.
    response = prefix + suffix             The *prefix* has the grant's ID, token and deadlines.
                                           The *suffix* depends only on the form and the placement.
"""

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.api import unparsed
from raftalloc.api.v1.allocator_pb2 import AllocateResponse, ApplyResponse, Granted
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.columnar import varints
from raftalloc.core.columnar.columns import broadcast

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message

    from raftalloc.core.columnar.columns import Column

_VARINT: Final = rb"([\x80-\xff]{0,9}[\x00-\x7f])"
_IDEMPOTENCY: Final = re.compile(
    rb"\x7a([\x04-\x21])(\x08%s\x10%s(?:\x20%s)?)\Z" % ((_VARINT,) * 3)
)
"""Matches a trailing `idempotency {session, sequence, acknowledged}`, the last field of a simple request.

In order: the field's tag (0x7a), its length, and each tag (0x08, 0x10, 0x20) with its varint.
For example, `7a 04 08 05 10 01` is session 5 and sequence 1, with no acknowledgement.
"""
_IDEMPOTENCY_BYTES_MAX: Final = 35
"""The tag, the length, and three fields of a tag and up to 10 bytes each."""
_LENGTH_DELIMITED: Final = 2
"""Wire type of a nested message. Varints have wire type 0."""
_COLUMNS: Final = {
    Allocation.ID_FIELD_NUMBER: "allocation_id",
    Allocation.REQUEST_ID_FIELD_NUMBER: "allocation_id",
    Allocation.FENCING_TOKEN_FIELD_NUMBER: "fencing_token",
    Allocation.EXPIRES_MS_FIELD_NUMBER: "expires_ms",
    Allocation.ENDS_MS_FIELD_NUMBER: "ends_ms",
}
"""Maps each per-grant field number to its ApplyResponse column.

A single grant has the ID of its request, so two fields share a column.
"""


def to_columns(requests: Sequence[bytes]) -> tuple[Message, list[bytes], list[int]]:
    """Return the requests as an `unparsed` ApplyRequest, their distinct forms, and each row's index into those."""
    bodies, sessions, sequences, acknowledged = zip(
        *map(_split_idempotency, requests[:]), strict=True
    )
    index_by_form = {data: index for index, data in enumerate(dict.fromkeys(bodies))}
    form_by_row = list(map(index_by_form.__getitem__, bodies))
    # A packed column is its varints back to back. The `form` column counts from 1.
    apply_request = unparsed.ApplyRequest(
        forms=list(index_by_form),
        form=[varints.write(np.array(form_by_row) + 1)],
        session=[b"".join(sessions)],
        sequence=[b"".join(sequences)],
        acknowledged=[b"".join(acknowledged)],
    )
    return apply_request, list(index_by_form), form_by_row


def _split_idempotency(data: bytes) -> tuple[bytes, bytes, bytes, bytes]:
    """Split a request into its body and its session, sequence and acknowledgement varints.

    A missing number becomes the varint 0. Without a trailing idempotency field, the body is the
    whole request.

    If the end of a string only resembles an idempotency field, the body is cut mid-field and fails
    to parse, so a false match is safe.
    """
    match = _IDEMPOTENCY.search(data, len(data) - _IDEMPOTENCY_BYTES_MAX)
    if match is not None:
        length, fields, session, sequence, acknowledged = match.groups(b"\0")
        if length[0] == len(fields):
            return data[: match.start()], session, sequence, acknowledged
    return data, b"\0", b"\0", b"\0"


def encode_prefixes(applied: ApplyResponse, suffix_sizes: Column) -> list[bytes]:
    """Encode each AllocateResponse up to its suffix, whose length is in `suffix_sizes`.

    A response is `index, granted {allocations {..., fencing_token, request_id, id, SUFFIX}}`. Every
    tag, length and value before the suffix is a varint, so all prefixes form one matrix of integers,
    which one call encodes. Each response is a row of (tag, value) pairs:

        index    granted     allocations    ...    id
        tag 9    tag LENGTH  tag LENGTH     ...    tag 41

    It is built from right to left, because a nested message starts with the length of what follows.
    """
    row_count = len(suffix_sizes)
    packed_columns = unparsed.as_type(unparsed.ApplyResponse, applied)
    sizes_so_far = suffix_sizes.copy()  # In bytes, per response.
    matrix_columns: list[Column] = []

    def prepend(tag: int, values: Column) -> None:
        tags = broadcast(tag, row_count)
        # `values` may be `sizes_so_far`, which changes next.
        matrix_columns[:0] = tags, values.copy()
        sizes_so_far[:] += varints.sizes(tags[:1]) + varints.sizes(values)

    # A tag is the field number followed by three bits for the wire type.
    for field_number, name in _COLUMNS.items():
        for data in getattr(packed_columns, name):  # Empty for a column of zeros.
            prepend(field_number << 3, varints.read(data))
    prepend(Granted.ALLOCATIONS_FIELD_NUMBER << 3 | _LENGTH_DELIMITED, sizes_so_far)
    prepend(AllocateResponse.GRANTED_FIELD_NUMBER << 3 | _LENGTH_DELIMITED, sizes_so_far)
    prepend(AllocateResponse.INDEX_FIELD_NUMBER << 3, broadcast(applied.index, row_count))
    encoded = varints.write(np.stack(matrix_columns, axis=1).reshape(-1))
    prefix_ends = (sizes_so_far - suffix_sizes).cumsum().tolist()
    return [encoded[start:end] for start, end in pairwise([0, *prefix_ends])]
