"""Say which work a stopping cluster leaves behind, and when that work will stop."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli import output
from raftalloc.cli.job.labels import USER, describe_program

if TYPE_CHECKING:
    from raftalloc.client.client import Client

_LISTED_MAX: Final = 10


async def print_running_work(client: Client) -> None:
    """Print the first live allocations to stderr, and count the others."""
    request = allocator_pb2.ListRequest(
        state=types_pb2.Allocation.STATE_LIVE, page_size=_LISTED_MAX
    )
    listed = (await client.allocator.list(request)).allocations
    if not listed:
        return
    note = "`raftalloc up --detach --restart` upgrades a running cluster without stopping work"
    output.print_line("warning: work is still running", note=note, error=True)
    for allocation in listed:
        output.print_line(f"  {_describe(allocation)}", error=True)
    unlisted_count = (await client.admin.status()).allocations_live - len(listed)
    if unlisted_count > 0:
        output.print_line(f"  and {unlisted_count} more", error=True)


def _describe(allocation: types_pb2.Allocation) -> str:
    details = (
        allocation.labels.get(USER) or allocation.agent_id,
        allocation.workflow_id,
        describe_program(allocation),
        output.format_amounts(allocation.resources),
    )
    subject = f"allocation {allocation.id} ({', '.join(filter(None, details))})"
    if not allocation.lease_ttl_ms:
        return f"{subject} has no lease, and is not told to stop"
    lease = f"{allocation.lease_ttl_ms / 1000:g} s"
    return f"{subject} is told to stop within {lease}, unless the cluster is back by then"
