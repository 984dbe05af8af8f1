"""`raftalloc migrate`: another place for a live allocation, and what `node drain --follow` shows on the way."""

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
"""How often a drain that is followed is looked at, and tried again."""
MOVES_SHOWN: Final = 10


@connected
def migrate(
    connection: Connection,
    allocation_id: AllocationId,
    to: Annotated[
        str, typer.Option(metavar="NODE", help="Where to; left out, wherever the policy has it.")
    ] = "",
    deadline: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="How long the holder has to move; 0: as long as it likes."
        ),
    ] = DEADLINE,
) -> None:
    """Give a live allocation another place: the replacement first, then the old one ends.

    It ends when its holder releases it, or at the deadline. Without room for both nothing changes.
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
        note = f"ends {until}" if answer.allocation.migrate_ms else "ends when it is given back"
        output.say(f"{allocation_id} moves to {answer.replacement.id}", note=note)

    connection.show(answer, draw)


async def moves_from(client: Client, node_id: str) -> list[types_pb2.Allocation]:
    """Allocations that leave a node, the first of them."""
    found: list[types_pb2.Allocation] = []
    async for each in client.allocator.list_all(allocator_pb2.ListRequest(node_id=node_id)):
        if each.replacement_id:
            found.append(each)
        if len(found) == MOVES_SHOWN:
            break
    return found


def draw_moves(moves: Sequence[types_pb2.Allocation], count: int) -> None:
    """What a drain has begun and its end does not undo, and how to."""
    output.say(f"{count} {'moves go' if count > 1 else 'move goes'} on:")
    for each in moves:
        end = f", and ends {output.moment(each.migrate_ms)}" if each.migrate_ms else ""
        words = f"{each.id} moves to {each.replacement_id}{end}"
        note = f"to keep {each.id}: `raftalloc allocation release {each.replacement_id}`"
        output.say(words, note=note)


async def follow_drain(
    client: Client, request: fleet_pb2.DrainRequest, answer: fleet_pb2.NodeChangeResponse
) -> fleet_pb2.NodeChangeResponse:
    """The answer when nothing is left on the node, or its drain is over; what found no room is tried again meanwhile.

    Says on stderr how far it is whenever that has changed. Ends the same whoever else drains the node too.
    """
    told = (-1, -1)
    asked = fleet_pb2.ListNodesRequest(node_id=request.node_id)
    while answer.moving_count or answer.staying_count:
        if told != (answer.moving_count, answer.staying_count):
            told = (answer.moving_count, answer.staying_count)
            words = f"{request.node_id}: {told[0]} move, {told[1]} find no room elsewhere"
            output.say(words, error=True)
        await asyncio.sleep(LOOK_S)
        node = (await client.fleet.list_nodes(asked)).nodes[0]
        if node.state != fleet_pb2.Node.STATE_DRAINING:
            answer.moving_count, answer.staying_count = 0, node.allocations_count
            break
        answer = await client.fleet.drain(request)
    return answer
