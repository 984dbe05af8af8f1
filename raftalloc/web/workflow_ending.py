"""End all the work of one workflow that the user can see."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.model.names import check_name
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable
from raftalloc.web.arguments import take_text

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

CALLS_AT_ONCE: Final = 64
ROUNDS_MAX: Final = 3
"""Work can start or be queued again meanwhile, but an agent may also resubmit for ever."""
_GONE_CODES: Final = ("ALREADY_ENDED", "LEASE_EXPIRED", "UNKNOWN_ALLOCATION", "NOT_WAITING")


async def end_workflow(client: Client, arguments: Arguments) -> dict[str, int]:
    """Cancel the waiting requests and end the allocations. Count both, and the work that remains."""
    # An empty ID would select every workflow.
    workflow_id = check_name(take_text(arguments, "workflow_id"), field="workflow_id")
    reason = take_text(arguments, "reason")
    cancelled = ended = 0
    waiting_ids, live_ids = await _list_work(client, workflow_id)
    try:
        for _ in range(ROUNDS_MAX):
            # Requests go first, or they would start on the capacity that is freed.
            cancelled += await _terminate_all(client, waiting_ids, reason, pending_only=True)
            ended += await _terminate_all(client, live_ids, reason, pending_only=False)
            waiting_ids, live_ids = await _list_work(client, workflow_id)
            if not (waiting_ids or live_ids):
                break
    except Unavailable as error:
        raise OutcomeUnknown(f"some of the work may have ended: {error}") from error
    remaining = len(waiting_ids) + len(live_ids)
    return {"cancelled_count": cancelled, "ended_count": ended, "remaining_count": remaining}


async def _list_work(client: Client, workflow_id: str) -> tuple[list[int], list[int]]:
    """Return the IDs of the waiting requests and of the live allocations."""
    waiting_ids: dict[int, None] = {}
    live_ids = []
    async for each in client.allocator.list_all(allocator_pb2.ListRequest(workflow_id=workflow_id)):
        if each.state == types_pb2.Allocation.STATE_WAITING:
            waiting_ids[each.request_id] = None
        else:
            live_ids.append(each.id)
    return list(waiting_ids), live_ids


async def _terminate_all(client: Client, ids: list[int], reason: str, *, pending_only: bool) -> int:
    async def terminate(subject_id: int) -> bool:
        request = allocator_pb2.TerminateRequest(
            allocation_id=subject_id, reason=reason, pending_only=pending_only
        )
        try:
            await client.allocator.terminate(request)
        except Rejected as error:
            if error.code not in _GONE_CODES:
                raise
            return False
        return True

    # The first call goes alone, so that a bad reason or a missing permission fails only once.
    count = sum([await terminate(each) for each in ids[:1]])
    for first in range(1, len(ids), CALLS_AT_ONCE):
        count += sum(await asyncio.gather(*map(terminate, ids[first : first + CALLS_AT_ONCE])))
    return count
