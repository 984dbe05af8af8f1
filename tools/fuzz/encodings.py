"""Targets for the encodings of messages, entries, events, columns and the state."""

from pathlib import Path

import msgpack

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.codec import entries
from raftalloc.core.columnar import columns, varints
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.raft import membership
from raftalloc.raft.transport import frames
from raftalloc.raft.transport.messages import BadMessage
from raftalloc.runtime.ports import RaftMember
from raftalloc.server.convert import allocate_batch, batch_request
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.server.rpc import parse_message
from tools.fuzz.target import UnusableInput, target

GOLDEN = Path(__file__).parents[2] / "tests" / "core" / "golden"


def _golden(*names):
    return lambda: [
        path.read_bytes() for name in names for path in sorted(GOLDEN.rglob(f"{name}*.bin"))
    ]


# Raft messages


def _frame_seeds():
    append = {"term": 2, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 1}
    messages = [
        {"type": "append_entries", **append, "entries": [(b"a", 2, 1), (b"bc", 3, 2)]},
        {"type": "rollups", "request": 1, "position": [1, [2, {"a": 3}]], "data": b"x"},
        {"type": "request_vote", "term": 1, "last_log_index": 1, "last_log_term": 1},
    ]
    return [frame for message in messages for frame in frames.Encoder().encode_message(message)]


def _assemble(pieces):
    assembler = frames.Assembler(header_bytes_max=frames.HEADER_BYTES_MAX, body_bytes_max=1 << 20)
    return [(header, bytes(body)) for piece in pieces for header, body in assembler.feed(piece)]


@target(BadMessage, seeds=lambda: [b"".join(_frame_seeds())])
def frame_stream(data):
    whole = _assemble([data])
    assert _assemble(data[start : start + 7] for start in range(0, len(data), 7)) == whole
    for header, body in whole:
        frames.decode(header, body)


@target(BadMessage, seeds=lambda: [header for header, _ in _assemble(_frame_seeds())])
def frame_header(data):
    frames.decode(data, b"abc" if b"entries" in data else b"")


def _member_seeds():
    return [membership.encode((RaftMember("n1", "a:1", "a:2", "a:3", True, b"i"),))]


@target(DataDirectoryError, seeds=_member_seeds)
def raft_members(data):
    members = membership.decode(data)
    assert all(type(each) is str for each in membership.voter_ids(members))


# The core's formats


@target(ValueError, seeds=_golden("entry"))
def entry(data):
    entries.entry_time_ms(data)
    list(entries.decode_entry(data).envelopes)


@target(ValueError, seeds=_golden("events"))
def events(data):
    entries.event_type_ids(data)
    entries.decode_events(data)


@target(ValueError, seeds=_golden("events"))
def event_columns(data):
    list(entries.decode_events_lazily(data))


@target(ValueError, seeds=_golden("block"))
def block(data):
    entries.decode_block(data)


@target(ValueError, seeds=_golden("state", "adjusted", "pooled", "throttled"))
def state(data):
    entries.decode_state(data)


def _column_seeds():
    samples = ([5] * 3, [1, 3, 5], [0, 9, 4], [0, 300, 7], [0, 70_000, 1], [0, 2**40, 1])
    return [msgpack.packb([len(each), columns.pack_numbers(each)]) for each in samples]


@target(ValueError, TypeError, seeds=_column_seeds)
def packed_column(data):
    try:
        count, packed = msgpack.unpackb(data)
    except (ValueError, TypeError) as error:
        raise UnusableInput from error
    if type(count) is not int or not 0 <= count <= 1000:
        raise UnusableInput  # The enclosing decoder checks the count.
    numbers = columns.unpack_numbers(packed, count)
    assert columns.unpack_numbers(columns.pack_numbers(numbers), count) == numbers
    assert columns.unpack_column(packed, count).tolist() == numbers


@target(ValueError, seeds=lambda: [b"\x01\xac\x02" + b"\xff" * 9 + b"\x01"])
def varint_column(data):
    numbers = varints.read(data)
    assert varints.read(varints.write(numbers)).tolist() == numbers.tolist()


# Batches from clients, which are parsed as columns without protobuf's help


def _request(**fields):
    return allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1000}, **fields)


def _apply_seeds():
    ids = [0, 7] * 20
    message = allocator_pb2.ApplyRequest(
        forms=[_request()], agents=["a"], form=[1, 0] * 20, agent=[0] * 40, allocation_id=ids, fencing_token=ids
    )  # fmt: skip
    return [message.SerializeToString()]


@target(InvalidRequest, seeds=_apply_seeds)
def apply_request(data):
    message = parse_message(unparsed.ApplyRequest, batch_request.normalize_and_count(data)[0])
    list(batch_request.parse(message, "me", RequestCache(BEST_FIT), lambda _: None).envelopes)


def _batch_seeds():
    requests = [_request(), _request(duration_ms=1000, wait_ms=5)] * 8
    return [allocator_pb2.AllocateBatchRequest(requests=requests).SerializeToString()]


@target(InvalidRequest, seeds=_batch_seeds)
def batch_of_requests(data):
    message = parse_message(unparsed.BatchRequest, data)
    allocate_batch.parse(message, "me", RequestCache(BEST_FIT), lambda _: None)
