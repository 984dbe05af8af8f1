"""Withdraw a queued request, and find the members that it was granted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.client.handles.ownership import Ownership

GONE_CODES: Final = ("NOT_WAITING", "ALREADY_ENDED", "UNKNOWN_ALLOCATION", "LEASE_EXPIRED")


async def withdraw(client: Client, request_id: int, agent_id: str) -> int:
    """Cancel pending members. Return the log index, or 0 if none were pending."""
    cancel = allocator_pb2.CancelRequest(request_id=request_id, agent_id=agent_id)
    try:
        return (await client.allocator.cancel(cancel)).index
    except Rejected as error:
        if error.code not in GONE_CODES:
            raise
        return 0


async def withdraw_own(
    client: Client, queued: allocator_pb2.Queued, agent_id: str, ownership: Ownership | None
) -> int:
    """Like `withdraw`, but raise `Rejected` if another caller has taken the request over."""
    if ownership is not None:
        try:
            await ownership.confirm_request(queued)
        except Rejected as error:
            if error.code not in GONE_CODES:
                raise
    return await withdraw(client, queued.request_id, agent_id)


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
