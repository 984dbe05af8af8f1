"""Reduce the stored outcome of a keyed request to the part that is still live.

The cluster replays a grant after it has ended, when another agent may hold the resources.
"""

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, notices_pb2
from raftalloc.client.handles.keys.rejections import ended_refusal
from raftalloc.client.handles.pending import ever_queued_part, live_members
from raftalloc.client.handles.replacements import follow_migrations, with_replacements
from raftalloc.errors import Forbidden, Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client
    from raftalloc.client.handles.decision import Decision
    from raftalloc.client.model.results import Refusal

_NEW_KEY: Final = "use a new key, because this one belongs to an earlier request"


async def confirm_response(
    client: Client, request: allocator_pb2.AllocateRequest, response: allocator_pb2.AllocateResponse
) -> allocator_pb2.AllocateResponse:
    """Return a replayed reply with the members that are live or pending now. Return others unchanged.

    Raises:
        Rejected: Nothing of the request is left, or too little of a gang.
    """
    if not response.replayed or response.HasField("rejected"):
        return response
    members: Sequence[types_pb2.Allocation] = response.granted.allocations
    queued = ever_queued_part(request, response)
    is_pending = queued is not None and queued.waiting_count > 0
    if is_pending and not members:
        return response
    if queued is not None and not is_pending:
        try:
            members = await _read_dequeued(client, request, queued.request_id)
        except Forbidden:  # Without `view`, the stored reply is all that the caller can learn.
            return response
    live, refusal = await _find_live(client, request, members)
    if refusal and not (live or is_pending):
        raise Rejected(**asdict(refusal))
    confirmed = allocator_pb2.AllocateResponse(
        index=response.index, replayed=True, same_caller=response.same_caller
    )
    if live:
        confirmed.granted.allocations.extend(live)
        confirmed.granted.imposed_end_ms = response.granted.imposed_end_ms
    if queued is not None and is_pending:
        (confirmed.granted if live else confirmed).queued.CopyFrom(queued)
    return confirmed


async def confirm_decision(
    client: Client, request: allocator_pb2.AllocateRequest, decision: Decision
) -> Decision:
    """Like `confirm_response`, for a caller that has waited for the request to leave the queue."""
    if not (decision.replayed and request.idempotency.key and decision.allocations):
        return decision
    live, refusal = await _find_live(client, request, decision.allocations)
    return replace(decision, allocations=live, refusal=refusal or decision.refusal)


async def _read_dequeued(
    client: Client, request: allocator_pb2.AllocateRequest, request_id: int
) -> Sequence[types_pb2.Allocation]:
    """Return the live members of a request that has left the queue, or else the record of its end."""
    poll = await client.notices.wait_for_grant(
        notices_pb2.WaitForGrantRequest(request_id=request_id)
    )
    members: Sequence[types_pb2.Allocation] = poll.allocations
    if poll.truncated:
        members = await live_members(client, request_id, request.agent_id)
    members = await with_replacements(client, members, request_id, request.count)
    return members or [await follow_migrations(client, request_id)]


async def _find_live(
    client: Client, request: allocator_pb2.AllocateRequest, members: Sequence[types_pb2.Allocation]
) -> tuple[tuple[types_pb2.Allocation, ...], Refusal | None]:
    """Return the usable members, after any migrations, and the reason if some have ended."""
    latest = [
        await follow_migrations(client, each.id) if each.end_reason == "MIGRATED" else each
        for each in members
    ]
    live = tuple(filter(_is_live, latest))
    ended = [each for each in latest if not _is_live(each)]
    needed = (request.terms.gang_min or request.count) if request.gang else 1
    if not ended and len(live) >= needed:
        return live, None
    request_id = members[0].request_id or members[0].id
    refusal = replace(ended_refusal(request_id, ended), remedy=_NEW_KEY)
    if 0 < len(live) < needed:
        release = f"`raftalloc allocation release --request {request_id}`"
        return (), replace(
            refusal, remedy=f"end the rest of the gang with {release}, and {_NEW_KEY}"
        )
    return live, refusal


def _is_live(member: types_pb2.Allocation) -> bool:
    """The record of a forgotten or unreadable member has no state."""
    return member.state not in (member.STATE_ENDED, member.STATE_UNSPECIFIED)
