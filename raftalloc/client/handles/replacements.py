"""Find or release the replacements that migrations have given an allocation without its holder knowing."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.client.handles.pending import GONE_CODES
from raftalloc.errors import Forbidden, Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client


async def release_with_replacements(client: Client, allocation: types_pb2.Allocation) -> None:
    """Release whatever is left of an allocation. It is safe to repeat this."""
    try:
        response = await client.allocator.release(build_release_request(allocation))
        replacement_id = response.replacement_id
    except Rejected as error:
        if error.code not in GONE_CODES:
            raise
        replacement_id = (await look_up(client, allocation.id)).replacement_id
    await release_replacements(client, replacement_id)


async def release_replacements(client: Client, replacement_id: int) -> None:
    """Release a replacement and any later ones. An ID of 0 means that there is none."""
    if replacement_id and (replacement := await look_up(client, replacement_id)).fencing_token:
        await release_with_replacements(client, replacement)


async def with_replacements(
    client: Client, members: Sequence[types_pb2.Allocation], request_id: int, count: int
) -> tuple[types_pb2.Allocation, ...]:
    """Complete a request's live members by the replacements of those that have migrated.

    Each lookup searches the history, so this stops at the first member that is missing for another reason.
    """
    by_member_id = {each.id: each for each in members}
    for member_id in range(request_id, request_id + max(count, 1)):
        if member_id in by_member_id:
            continue
        original = await look_up(client, member_id)
        if original.request_id != request_id or not original.replacement_id:
            break
        latest = await follow_migrations(client, original.replacement_id)
        if latest.state == latest.STATE_ENDED or not latest.fencing_token:
            break
        by_member_id[member_id] = latest
    return tuple(by_member_id[each] for each in sorted(by_member_id))


async def follow_migrations(client: Client, allocation_id: int) -> types_pb2.Allocation:
    """Return the first allocation in a chain of migrations that is still live, or else the last."""
    allocation = await look_up(client, allocation_id)
    while allocation.state == allocation.STATE_ENDED and allocation.replacement_id:
        allocation = await look_up(client, allocation.replacement_id)
    return allocation


async def look_up(client: Client, allocation_id: int) -> types_pb2.Allocation:
    """Return an allocation's record. It has only the ID if it is forgotten, or the role may not read."""
    try:
        return (await client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))).allocation
    except Rejected, Forbidden:
        return types_pb2.Allocation(id=allocation_id)
