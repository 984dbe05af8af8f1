"""Acquire, renew, read and release an allocation, whether it is waiting or granted."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import allocator_pb2, notices_pb2
from raftalloc.api.v1.types_pb2 import Allocation, Rejection
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.pending import GONE_CODES, withdraw
from raftalloc.client.handles.replacements import release_with_replacements
from raftalloc.errors import Rejected
from raftalloc.integrations.proxy.leases.errors import refusal_error
from raftalloc.integrations.proxy.leases.timing import renewal_interval_ms

if TYPE_CHECKING:
    from raftalloc.client.client import Client


async def acquire(
    client: Client, request: allocator_pb2.AllocateRequest
) -> tuple[Allocation, Rejection]:
    """Return the grant, or the pending request and its cause. Only that of an old key has ended."""
    response = await client.allocator.allocate(request)
    if response.HasField("rejected"):
        raise refusal_error(request, response)
    granted = response.granted.allocations
    if granted and not response.replayed:
        return granted[0], response.queued.why
    # A replay shows the past, and may come late in its lease.
    found = await renew(client, granted[0].id if granted else response.queued.request_id)
    return found, response.queued.why


async def renew(client: Client, allocation_id: int, *, polls: bool = False) -> Allocation:
    """Renew a lease unless it has ended. With `polls`, a pending request waits for its grant."""
    found = await _find(client, allocation_id)
    if found.state == Allocation.STATE_WAITING:
        found = await _renew_wait(client, found, polls=polls)
    if found.state in (Allocation.STATE_WAITING, Allocation.STATE_ENDED):
        return found
    try:
        return (await client.allocator.renew(build_renew_request(found))).allocation
    except Rejected as error:
        if error.code not in GONE_CODES:
            raise
    return await _get(client, allocation_id)


async def read(client: Client, allocation_id: int) -> Allocation:
    """Return an allocation or request in any state."""
    found = await _find(client, allocation_id)
    if found.state in (Allocation.STATE_WAITING, Allocation.STATE_ENDED):
        return found
    return await _get(client, allocation_id)  # Only this has the drain's deadline.


async def release(client: Client, allocation_id: int) -> None:
    """Cancel or release, whichever applies. It is safe to repeat this."""
    found = await _find(client, allocation_id)
    if found.state == Allocation.STATE_WAITING:
        if await withdraw(client, allocation_id, found.agent_id):
            return
        found = await _find(client, allocation_id)  # The grant may have come first.
    if found.state != Allocation.STATE_ENDED:
        await release_with_replacements(client, found)


async def _renew_wait(client: Client, pending: Allocation, *, polls: bool) -> Allocation:
    try:
        await client.allocator.renew_wait(
            allocator_pb2.RenewWaitRequest(request_id=pending.id, agent_id=pending.agent_id)
        )
    except Rejected as error:
        if error.code not in GONE_CODES:
            raise
    if polls:
        wait_ms = renewal_interval_ms(pending)
        await client.notices.wait_for_grant(
            notices_pb2.WaitForGrantRequest(request_id=pending.id, wait_ms=wait_ms), urgent=True
        )
    return await _find(client, pending.id)


async def _find(client: Client, allocation_id: int) -> Allocation:
    """Look up an ID without the forecast that `Get` makes for a pending request."""
    (found,) = await client.allocator.get_many([allocation_id])
    return found or await _get(client, allocation_id)


async def _get(client: Client, allocation_id: int) -> Allocation:
    # A call with a timeout is not batched. A batch would omit drains and an operator's reason.
    request = allocator_pb2.GetRequest(id=allocation_id)
    return (await client.allocator.get(request, timeout=client._caller.timeout)).allocation
