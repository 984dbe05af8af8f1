"""`raftalloc migrate`, and the migration reporting used by `node drain` and `node uncordon`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.allocation import AllocationId, table_of
from raftalloc.cli.connection import Connection, connected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client

DEADLINE: Final = "5m"
LOOK_S: Final = 2.0
"""Interval at which `node drain --follow` polls and retries."""
MOVES_SHOWN: Final = 10


@connected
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
    ] = DEADLINE,
) -> None:
    """Move a live allocation to another node.

    The replacement is granted first. The original ends when its holder releases
    it, or at the deadline. Nothing changes unless there is capacity for both.
    """
    request = allocator_pb2.MigrateRequest(
        allocation_id=allocation_id,
        to_node_id=to,
        grace_ms=arguments.duration(deadline, field="deadline"),
    )
    answer = connection.ask(lambda client: client.allocator.migrate(request))

    def draw() -> None:
        output.console().print(table_of((answer.allocation, answer.replacement)))
        until = output.moment(answer.allocation.migrate_ms)
        note = f"ends {until}" if answer.allocation.migrate_ms else "ends when released"
        output.say(f"{allocation_id} is migrating to {answer.replacement.id}", note=note)

    connection.show(answer, draw)


async def moves_from(client: Client, node_id: str) -> list[types_pb2.Allocation]:
    """Return up to `MOVES_SHOWN` allocations that are migrating off a node."""
    found: list[types_pb2.Allocation] = []
    async for each in client.allocator.list_all(allocator_pb2.ListRequest(node_id=node_id)):
        if each.replacement_id:
            found.append(each)
        if len(found) == MOVES_SHOWN:
            break
    return found


def draw_moves(moves: Sequence[types_pb2.Allocation], count: int) -> None:
    """Print the migrations that outlast a cancelled drain, and how to abort each."""
    output.say(f"{output.counted(count, 'migration')} still in progress:")
    for each in moves:
        end = f", and ends {output.moment(each.migrate_ms)}" if each.migrate_ms else ""
        words = f"{each.id} is migrating to {each.replacement_id}{end}"
        note = f"to keep {each.id}: `raftalloc allocation release {each.replacement_id}`"
        output.say(words, note=note)


async def follow_drain(
    client: Client, request: fleet_pb2.DrainRequest, answer: fleet_pb2.NodeChangeResponse
) -> fleet_pb2.NodeChangeResponse:
    """Retry a drain until the node is empty or no longer draining, and return the last response.

    Progress goes to stderr whenever it changes. Other clients may drain the node concurrently.
    """
    told = (-1, -1)
    asked = fleet_pb2.ListNodesRequest(node_id=request.node_id)
    while answer.moving_count or answer.staying_count:
        if told != (answer.moving_count, answer.staying_count):
            told = (answer.moving_count, answer.staying_count)
            words = (
                f"{request.node_id}: {told[0]} migrating, {told[1]} waiting for capacity elsewhere"
            )
            output.say(words, error=True)
        await asyncio.sleep(LOOK_S)
        node = (await client.fleet.list_nodes(asked)).nodes[0]
        if node.state != fleet_pb2.Node.STATE_DRAINING:
            answer.moving_count, answer.staying_count = 0, node.allocations_count
            break
        answer = await client.fleet.drain(request)
    return answer
