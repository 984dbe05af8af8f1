"""Rank write requests for overload control. A lower rank is shed sooner and sent later.

New work has the rank of its priority. `service/leader/backlog.py` ranks commands the same way.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, reservations_pb2, throttle_pb2, types_pb2

if TYPE_CHECKING:
    from google.protobuf.message import Message

LOW: Final[int] = types_pb2.PRIORITY_LOW
MEDIUM: Final[int] = types_pb2.PRIORITY_MEDIUM
HIGH: Final[int] = types_pb2.PRIORITY_HIGH
CRITICAL: Final[int] = types_pb2.PRIORITY_CRITICAL
ESSENTIAL: Final = CRITICAL + 1
"""Writes that are not new work: renewals, releases, heartbeats, settlements and administration."""

_PRIORITIZED: Final = (
    allocator_pb2.AllocateRequest,
    reservations_pb2.ReserveRequest,
    throttle_pb2.ThrottleCaller,
)
_UNPRIORITIZED: Final = (
    allocator_pb2.ResizeRequest,
    allocator_pb2.MigrateRequest,
    quotas_pb2.DelegateBudgetRequest,
)


def rank_write(request: Message) -> int:
    """Return the rank of a write, which need not be valid.

    A batch has the rank of its highest row, but at most CRITICAL if it includes new work.
    """
    if isinstance(request, throttle_pb2.AcquireRequest):
        request = request.caller
    if isinstance(request, _PRIORITIZED):
        return request.priority if LOW <= request.priority <= CRITICAL else MEDIUM
    if isinstance(request, allocator_pb2.ApplyRequest):
        if request.agents:  # Only releases and renewals refer to this list.
            return CRITICAL if request.forms else ESSENTIAL
        return max(map(rank_write, request.forms), default=MEDIUM)
    if isinstance(request, allocator_pb2.AllocateBatchRequest):
        return max(map(rank_write, request.requests), default=MEDIUM)
    return MEDIUM if isinstance(request, _UNPRIORITIZED) else ESSENTIAL
