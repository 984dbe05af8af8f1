"""`raftalloc migrate`, and the migration reporting used by `node drain` and `node uncordon`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.requests.allocation import AllocationId
from raftalloc.cli.commands.requests.tables import allocation_table
from raftalloc.cli.connection import Connection, cluster_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client

DEFAULT_DEADLINE: Final = "5m"
POLL_SECONDS: Final = 2.0
"""Interval at which `node drain --follow` polls and retries."""
MOVES_SHOWN: Final = 10


@cluster_command
def migrate(
    connection: Connection,
    allocation_id: AllocationId,
    to: Annotated[
        str,
        typer.Option(metavar="NODE", help="Target node. Default: chosen by the placement policy."),
    ] = "",
    deadline: Annotated[
        str,
        typer.Option(metavar="DURATION", help="Time the holder has to move; 0 for no limit."),
    ] = DEFAULT_DEADLINE,
) -> None:
    """Move a live allocation to another node.

    The replacement is granted first. The original ends when its holder releases
    it, or at the deadline. Nothing changes unless there is capacity for both.
    """
    request = allocator_pb2.MigrateRequest(
        allocation_id=allocation_id,
        to_node_id=to,
        grace_ms=arguments.parse_duration(deadline, field="deadline"),
    )
    response = connection.call(lambda client: client.allocator.migrate(request))

    def print_text() -> None:
        table = allocation_table((response.allocation, response.replacement))
        output.print_table(table.with_all_columns())
        until = output.format_time(response.allocation.migrate_ms)
        note = f"ends {until}" if response.allocation.migrate_ms else "ends when released"
        output.print_line(f"{allocation_id} is migrating to {response.replacement.id}", note=note)

    connection.show(response, print_text)


async def list_migrations(client: Client, node_id: str) -> list[types_pb2.Allocation]:
    """Return up to `MOVES_SHOWN` allocations that are migrating off a node."""
    migrating: list[types_pb2.Allocation] = []
    async for allocation in client.allocator.list_all(allocator_pb2.ListRequest(node_id=node_id)):
        if allocation.replacement_id:
            migrating.append(allocation)
        if len(migrating) == MOVES_SHOWN:
            break
    return migrating


def print_migrations(moves: Sequence[types_pb2.Allocation], count: int) -> None:
    """Print the migrations that outlast a cancelled drain, and how to abort each."""
    output.print_line(f"{output.pluralize(count, 'migration')} still in progress:")
    for allocation in moves:
        end = (
            f", and ends {output.format_time(allocation.migrate_ms)}"
            if allocation.migrate_ms
            else ""
        )
        message = f"{allocation.id} is migrating to {allocation.replacement_id}{end}"
        note = (
            f"to keep {allocation.id}: `raftalloc allocation release {allocation.replacement_id}`"
        )
        output.print_line(message, note=note)


async def follow_drain(
    client: Client, request: fleet_pb2.DrainRequest, response: fleet_pb2.NodeChangeResponse
) -> tuple[fleet_pb2.NodeChangeResponse, str]:
    """Retry a drain until it ends. Return the last response and "drained" or "no longer draining".

    Progress goes to stderr whenever it changes. Other clients may drain the node concurrently.
    """
    last_counts = (-1, -1)
    node_query = fleet_pb2.ListNodesRequest(node_id=request.node_id)
    while response.moving_count or response.staying_count:
        if last_counts != (response.moving_count, response.staying_count):
            last_counts = (response.moving_count, response.staying_count)
            message = f"{request.node_id}: {last_counts[0]} migrating, {last_counts[1]} waiting for capacity elsewhere"
            output.print_line(message, error=True)
        await asyncio.sleep(POLL_SECONDS)
        node = (await client.fleet.list_nodes(node_query)).nodes[0]
        if node.state != fleet_pb2.Node.STATE_DRAINING:
            response.moving_count = 0
            response.staying_count = node.allocations_count
            if node.allocations_count or node.state != fleet_pb2.Node.STATE_CORDONED:
                return response, "no longer draining"
            break
        response = await client.fleet.drain(request)
    return response, "drained"
