"""Rank a batch without parsing its requests, so that shedding it costs little.

An overloaded replica sheds (turns away) calls of the lowest rank first. New work has the rank of its
priority, and releases and renewals are ESSENTIAL, which is above all priorities (`api/ranks.py`).

Concatenated protobuf messages parse as one, in which a repeated field collects the values of all
of them (Protocol Buffers, "Encoding"). One call into C therefore reads every priority.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from raftalloc.api import unparsed
from raftalloc.api.ranks import CRITICAL, ESSENTIAL, LOW, MEDIUM, rank_write
from raftalloc.api.v1.allocator_pb2 import AllocateRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message


def _build_priorities_type() -> Any:
    """Build a message type that reads only `AllocateRequest.priority`, as a repeated field."""
    field = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="priorities.proto", syntax="proto3")
    file.message_type.add(name="Priorities").field.add(
        name="values",
        number=AllocateRequest.PRIORITY_FIELD_NUMBER,
        type=field.TYPE_INT32,
        label=field.LABEL_REPEATED,
    )
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Priorities"))


_Priorities: Final = _build_priorities_type()


def rank_unparsed(request: Message) -> int:
    """Rank a write like `rank_write`, but also accept the `unparsed` variants of batches."""
    if isinstance(request, unparsed.ApplyRequest):
        if request.agents:  # Only releases and renewals name agents.
            # `forms` are allocation requests, and a batch with new work is at most CRITICAL.
            return CRITICAL if request.forms else ESSENTIAL
        return _rank_requests(request.forms)
    if isinstance(request, unparsed.BatchRequest):
        return _rank_requests(request.requests)
    return rank_write(request)


def _rank_requests(requests: Sequence[bytes]) -> int:
    """Return the highest priority of serialized requests, or MEDIUM if they do not parse."""
    try:
        priorities = _Priorities.FromString(b"".join(requests)).values
    except DecodeError:
        return MEDIUM
    ranks = {priority if LOW <= priority <= CRITICAL else MEDIUM for priority in set(priorities)}
    if len(priorities) < len(requests):  # An unset priority is not serialized.
        ranks.add(MEDIUM)
    return max(ranks, default=MEDIUM)
