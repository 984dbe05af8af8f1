"""`raftalloc migrate`, and the migration reporting used by `node drain` and `node uncordon`."""

import asyncio
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.requests.allocation import AllocationId
from raftalloc.cli.commands.requests.tables import allocation_table
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.client.handles.replacements import look_up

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


async def list_migrations(
    client: Client, node_id: str
) -> list[tuple[types_pb2.Allocation, types_pb2.Allocation]]:
    """Return up to `MOVES_SHOWN` allocations that are migrating off a node, with their replacements."""
    moves = []
    async for allocation in client.allocator.list_all(allocator_pb2.ListRequest(node_id=node_id)):
        if allocation.replacement_id:
            moves.append((allocation, await look_up(client, allocation.replacement_id)))
        if len(moves) == MOVES_SHOWN:
            break
    return moves


def print_migrations(
    moves: Sequence[tuple[types_pb2.Allocation, types_pb2.Allocation]], count: int
) -> None:
    """Print how each migration ends after an uncordon: those of the drain are called off."""
    output.print_line(f"{output.pluralize(count, 'migration')} had begun:")
    for original, replacement in moves:
        if replacement.migrate_ms:
            output.print_line(
                f"{original.id} stays, and its replacement {replacement.id} is freed "
                f"{output.format_time(replacement.migrate_ms)}",
                note="unless its holder finishes the move first",
            )
        else:
            end = (
                f", and ends {output.format_time(original.migrate_ms)}"
                if original.migrate_ms
                else ""
            )
            output.print_line(
                f"{original.id} is migrating to {replacement.id}{end}",
                note=f"to keep {original.id}: `raftalloc allocation release {replacement.id}`",
            )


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
            message = (
                f"{request.node_id}: {last_counts[0]} migrating, {last_counts[1]} waiting "
                "for capacity elsewhere or, if they cannot migrate, for their end"
            )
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
