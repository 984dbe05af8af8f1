"""The byte-level AllocateBatch converter agrees with protobuf's parsing of each message."""

from functools import partial
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftalloc.api import unparsed
from raftalloc.api.v1.allocator_pb2 import AllocateBatchRequest, AllocateBatchResponse
from raftalloc.api.v1.types_pb2 import Idempotency
from raftalloc.core.access.authority import Authority, Grant
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.core.state.root import State
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.server.convert import allocate_batch, batch_response
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.server.convert.responses import allocate_response
from raftalloc.server.rpc import parse_message
from tests.server.convert.support import ApplyServer, requests
from tests.server.support.calls import allocate_request
from tools.support.choices import SeededRandom

SIMPLE = allocate_request().SerializeToString()
IDEMPOTENCY = b"\x7a\x04\x08\x01\x10\x02"


AGENT = Authority("me", "allocate", [Grant("agent", ("allocate",))])


def read(*each: bytes) -> allocate_batch.ParsedRequests:
    return allocate_batch.parse(
        unparsed.BatchRequest(requests=each),
        "me",
        RequestCache(BEST_FIT),
        partial(AGENT.check, State()),
    )


@pytest.mark.parametrize(("form_count", "is_columnar"), [(4, True), (5, False)])
@pytest.mark.parametrize("next_id", [120, 1 << 56])
def test_batch_responses_match_single_calls_including_retries(form_count, is_columnar, next_id):
    server = ApplyServer(columns=True)
    server.state.next_id = next_id
    forms = [
        allocate_request(workflow_id="w" * 120, duration_ms=5_000),
        *next(requests(SeededRandom(0), 0)).forms[:form_count],
    ]
    batch = AllocateBatchRequest(requests=forms * 8).requests
    for sequence, each in enumerate(batch[3:], 120):
        each.idempotency.CopyFrom(Idempotency(session=server.session, sequence=sequence))
    for is_retry in (False, True):
        parsed = read(*(each.SerializeToString() for each in batch))
        assert isinstance(parsed.rows.envelopes, CommandColumns) == is_columnar
        envelopes = RequestCache(BEST_FIT).parse_batch(batch, "me")
        assert list(parsed.rows.envelopes) == envelopes
        _, result = server.apply_entry(parsed.rows.envelopes)
        expected = [
            allocate_response(server.state, each, result, row) for row, each in enumerate(envelopes)
        ]
        response = allocate_batch.build_response(
            parsed, batch_response.build_response(server.state, parsed.rows, result)
        )
        assert unparsed.as_type(AllocateBatchResponse, response) == AllocateBatchResponse(
            responses=expected, index=result.index
        )
        assert {each.WhichOneof("outcome") for each in expected} == {"granted", "rejected"}
        assert any(each.replayed for each in expected) == is_retry


def outcome(parse: Any) -> Any:
    try:
        return list(parse())
    except InvalidRequest as error:
        return str(error)


@pytest.mark.slow
@given(
    st.lists(
        st.sampled_from([IDEMPOTENCY, b"\x7a\x04", b"\x08\x00", b"\x10\x03", b"\x10\x81\x01"])
        | st.binary(max_size=2),
        max_size=4,
    )
)
@example([b"\x1a\x06", IDEMPOTENCY]).via("a string that looks like an idempotency field")
@example([b"\x7a\x03\x1a\x01k", IDEMPOTENCY]).via("a key as well")
@example([b"\x7a\x05\x08\x01\x10\x02"]).via("a wrong length")
@example([b"\x7a\x04\x08\x00\x10\x02"]).via("no session")
@example([b"\x40\x90\x4e", IDEMPOTENCY]).via("too many members")
def test_any_request_suffix_is_parsed_like_protobuf(pieces):
    sent = [*[SIMPLE + IDEMPOTENCY] * 9, SIMPLE + b"".join(pieces)]
    data = unparsed.BatchRequest(requests=sent).SerializeToString()
    assert outcome(lambda: read(*sent).rows.envelopes) == outcome(
        lambda: RequestCache(BEST_FIT).parse_batch(
            parse_message(AllocateBatchRequest, data).requests, "me"
        )
    )


def test_every_request_in_a_batch_is_authorized():
    with pytest.raises(Forbidden, match=r"requests\[9\].non_preemptible"):
        read(*[SIMPLE] * 9, allocate_request(non_preemptible=True).SerializeToString())
