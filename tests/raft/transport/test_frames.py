"""Encoding Raft messages as frames, and rejecting malformed ones."""

import struct
from itertools import pairwise

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.raft.transport import frames, messages
from raftalloc.raft.transport.frames import Assembler, Encoder, decode
from raftalloc.raft.transport.messages import BadMessage

APPEND = {
    "type": "append_entries",
    "term": 7,
    "commit_index": 3,
    "prevLogIdx": 4,
    "prevLogTerm": 2,
    "at_ms": 1_700_000_000_000,
}
VOTE = {"type": "request_vote", "term": 3, "last_log_index": 9, "last_log_term": 2}


def build_entries(terms: list[int], size: int = 3) -> list[tuple[bytes, int, int]]:
    return [(bytes([n % 256]) * size, 5 + n, term) for n, term in enumerate(terms)]


def assembler(head: int = frames.HEADER_BYTES_MAX, body: int = 1 << 26) -> Assembler:
    return Assembler(header_bytes_max=head, body_bytes_max=body)


def receive(data: bytes, piece_bytes: int = 1 << 30) -> list[dict]:
    receiver = assembler()
    return [
        decode(head, body)
        for at in range(0, len(data), piece_bytes)
        for head, body in receiver.feed(data[at : at + piece_bytes])
    ]


def rejection_reason(head: object, body: bytes = b"") -> str:
    packed = head if isinstance(head, bytes) else msgpack.packb(head)
    with pytest.raises(BadMessage) as caught:
        decode(packed, body)
    return caught.value.reason


@pytest.mark.parametrize("terms", [[], [2], [2, 2, 2], [2, 3, 3, 7]])
def test_append_round_trips(terms: list[int]):
    message = {**APPEND, "entries": build_entries(terms)}
    assert receive(b"".join(Encoder().encode_message(message))) == [message]


@given(st.integers(1, 40), st.lists(st.integers(0, 900), max_size=5))
def test_frames_are_reassembled_from_pieces_of_any_size(piece_bytes: int, sizes: list[int]):
    sent = [{**APPEND, "entries": build_entries([7], size + 1)} for size in sizes] + [VOTE]
    encoder = Encoder()
    data = b"".join(frame for message in sent for frame in encoder.encode_message(message))
    assert receive(data, piece_bytes) == sent


def test_large_append_is_split_into_consecutive_frames():
    entries = build_entries([2] * 10_000 + [3] * 5, 2)
    entries += [(b"x" * (3 << 20), 10_010, 3), (b"y", 10_011, 4)]
    parts = receive(b"".join(Encoder().encode_message({**APPEND, "entries": entries})))
    assert [len(part["entries"]) for part in parts] == [10_000, 5, 1, 1]
    assert [entry for part in parts for entry in part["entries"]] == entries
    for before, part in pairwise(parts):
        _, index, term = before["entries"][-1]
        assert (part["prevLogIdx"], part["prevLogTerm"]) == (index, term)


def test_repeated_message_reuses_its_encoding():
    encoder, entries = Encoder(), build_entries([2, 2])
    first = encoder.encode_message({**APPEND, "entries": list(entries)})
    assert encoder.encode_message({**APPEND, "entries": list(entries)}) is first
    assert encoder.encode_message({**APPEND, "entries": entries[:1]}) is not first
    assert (
        encoder.encode_message({**APPEND, "commit_index": 4, "entries": list(entries)}) is not first
    )


def test_message_outside_the_schema_cannot_be_sent():
    with pytest.raises(AssertionError, match="'chatter': not in messages"):
        Encoder().encode_message({"type": "chatter"})
    with pytest.raises(AssertionError, match=r"\['colour'\] of 'request_vote'"):
        Encoder().encode_message({**VOTE, "colour": "blue"})


def test_oversized_length_is_rejected_before_buffering():
    receiver = assembler(body=100)
    for lengths in ((1, 101), (frames.HEADER_BYTES_MAX + 1, 0), (2**32 - 1, 2**32 - 1)):
        with pytest.raises(BadMessage) as caught:
            list(receiver.feed(struct.pack(">II", *lengths) + b"x"))
        assert caught.value.reason == "too_large"


def test_limits_can_be_raised_after_the_handshake():
    receiver = assembler(head=10, body=0)
    receiver.set_limits(header_bytes_max=100, body_bytes_max=100)
    assert list(receiver.feed(struct.pack(">II", 11, 1) + b"h" * 11 + b"b")) == [(b"h" * 11, b"b")]


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (b"", "malformed"),
        (b"\xc1", "malformed"),
        (b"\x80\x80", "malformed"),
        (b"\x91" * 5_000, "malformed"),
        (b"\x81\xa1a" * 300_000, "malformed"),
        (b"\xdd\xff\xff\xff\xff", "malformed"),
        (b"\xdf\xff\xff\xff\xff", "malformed"),
        (b"\xc6\xff\xff\xff\xff", "malformed"),
        (msgpack.packb(msgpack.ExtType(4, b"x")), "malformed"),
        (msgpack.packb({1: 2}), "malformed"),
        ([], "malformed"),
        (None, "malformed"),
        ({}, "unknown_kind"),
        ({"type": ["append_entries"]}, "unknown_kind"),
        ({"type": "apply_command", "command": b"x"}, "unknown_kind"),
        ({"type": "response_vote"}, "bad_field"),
        ({"type": "response_vote", "term": -1}, "bad_field"),
        ({"type": "response_vote", "term": 1 << 63}, "bad_field"),
        ({"type": "response_vote", "term": True}, "bad_field"),
        ({"type": "response_vote", "term": 1.0}, "bad_field"),
        ({"type": "response_vote", "term": "1"}, "bad_field"),
        ({**VOTE, "last_log_term": [1]}, "bad_field"),
        ({**APPEND}, "bad_field"),
        ({**APPEND, "entries": []}, "malformed"),
        ({**APPEND, "entries": [[b"x", 5, 7]]}, "malformed"),
        ({**APPEND, "entries": [b"\1\0\0", [7, 1]]}, "malformed"),
        ({**APPEND, "entries": [b"", [7]]}, "malformed"),
        ({**APPEND, "entries": [b"\1\0\0\0", [7, 1]]}, "malformed"),
        ({**APPEND, "prevLogIdx": None, "entries": [b"", []]}, "malformed"),
        ({**APPEND, "prevLogIdx": -1, "entries": [b"", []]}, "bad_field"),
    ],
)  # fmt: skip
def test_malformed_header_is_rejected_with_a_reason(head: object, reason: str):
    assert rejection_reason(head) == reason


@pytest.mark.parametrize(
    ("descriptor", "body"),
    [
        ([b"\1\0\0\0", [7, 1]], b"xx"),
        ([b"\1\0\0\0", [7, 2]], b"x"),
        ([b"\1\0\0\0", [7, 0]], b"x"),
        ([b"\1\0\0\0", [-7, 1]], b"x"),
        ([b"\1\0\0\0", [7, 1 << 60]], b"x"),
        ([b"\0\0\0\0", [7, 1]], b""),
        ([b"\xff\xff\xff\xff", [7, 1]], b"x"),
        (None, b"x"),
    ],
)
def test_entries_that_do_not_fit_their_body_are_dropped(descriptor: object, body: bytes):
    assert rejection_reason({**APPEND, "entries": descriptor}, body) == "malformed"


def test_a_body_without_entries_is_dropped():
    assert rejection_reason(VOTE, b"x") == "malformed"


@given(st.binary(max_size=300), st.binary(max_size=20))
def test_arbitrary_bytes_decode_or_raise_bad_message(head: bytes, body: bytes):
    try:
        kind = decode(head, body)["type"]
    except BadMessage as bad:
        kind = bad.reason
    assert kind in (*messages.SCHEMAS, "malformed", "unknown_kind", "bad_field")


def test_unknown_fields_are_accepted():
    packed = msgpack.packb({**VOTE, "colour": "blue"})
    assert decode(packed, b"")["term"] == 3


def test_plain_values_are_bounded_in_depth_and_number(monkeypatch: pytest.MonkeyPatch):
    rows = (("rows", list, 0, messages.ITEMS_MAX, False),)
    monkeypatch.setitem(messages._ROWS, "rows", rows)
    assert decode(msgpack.packb({"type": "rows", "rows": [[1], {"a": b"x"}]}), b"")
    assert rejection_reason({"type": "rows", "rows": [[[[[1]]]]]}) == "bad_field"
    assert (
        rejection_reason({"type": "rows", "rows": [[0] * (messages.ITEMS_MAX + 1)]}) == "bad_field"
    )
