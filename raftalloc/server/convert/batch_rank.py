"""Rank a batch without parsing its requests, so that shedding it costs little.

An overloaded replica sheds (turns away) calls of the lowest rank first. New work has the rank of its
priority, and releases and renewals are ESSENTIAL, which is above all priorities (`api/ranks.py`).

Concatenated protobuf messages parse as one, in which a repeated field collects the values of all
of them (Protocol Buffers, "Encoding"). One call into C therefore reads every priority.
"""

from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from raftalloc.api import unparsed
from raftalloc.api.ranks import CRITICAL, ESSENTIAL, LOW, MEDIUM, rank_write
from raftalloc.api.v1.allocator_pb2 import AllocateRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message


_Priorities: Final = unparsed.build_collecting_type(AllocateRequest.DESCRIPTOR, "priority")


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
        priorities = _Priorities.FromString(b"".join(requests)).priority
    except DecodeError:
        return MEDIUM
    ranks = {priority if LOW <= priority <= CRITICAL else MEDIUM for priority in set(priorities)}
    if len(priorities) < len(requests):  # An unset priority is not serialized.
        ranks.add(MEDIUM)
    return max(ranks, default=MEDIUM)
