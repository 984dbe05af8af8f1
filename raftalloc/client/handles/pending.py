"""Withdraw a queued request, and find the members that it was granted."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client

LEASE_EXPIRED: Final = "LEASE_EXPIRED"
GONE_CODES: Final = ("NOT_WAITING", "ALREADY_ENDED", "UNKNOWN_ALLOCATION", LEASE_EXPIRED)


async def withdraw(client: Client, request_id: int, agent_id: str) -> int:
    """Cancel pending members. Return the log index, or 0 if none were pending."""
    cancel = allocator_pb2.CancelRequest(request_id=request_id, agent_id=agent_id)
    try:
        return (await client.allocator.cancel(cancel)).index
    except Rejected as error:
        if error.code not in GONE_CODES:
            raise
        return 0


async def live_members(
    client: Client, request_id: int, agent_id: str
) -> tuple[types_pb2.Allocation, ...]:
    """List the request's live allocations in ID order."""
    request = allocator_pb2.ListRequest(
        request_id=request_id, agent_id=agent_id, state=types_pb2.Allocation.STATE_LIVE
    )
    return tuple([allocation async for allocation in client.allocator.list_all(request)])


def queued_part(response: allocator_pb2.AllocateResponse) -> allocator_pb2.Queued | None:
    """Return the pending part of a fully or partly queued request, or None."""
    if response.WhichOneof("outcome") == "queued":
        return response.queued
    if response.granted.HasField("queued"):
        return response.granted.queued
    return None


def ever_queued_part(
    request: allocator_pb2.AllocateRequest, response: allocator_pb2.AllocateResponse
) -> allocator_pb2.Queued | None:
    """Like `queued_part`, but also for the rest of an array that left the queue before a replay.

    Such a replay lists only the members that started at once.
    """
    queued = queued_part(response)
    granted = response.granted.allocations
    has_started_in_part = 0 < len(granted) < request.count and not request.gang
    if queued is None and response.replayed and request.wait_ms and has_started_in_part:
        return allocator_pb2.Queued(request_id=granted[0].request_id)
    return queued
