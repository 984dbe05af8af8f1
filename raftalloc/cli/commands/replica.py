"""`raftalloc replica`: Raft membership changes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.connection import Connection, connected

if TYPE_CHECKING:
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="List, add, remove and replace replicas.")

LOOK_SECONDS: Final = 0.2
Id = Annotated[str, typer.Argument(metavar="REPLICA", help="Replica ID, as in cluster.toml.")]
Wait = Annotated[
    float,
    typer.Option(
        "--wait",
        min=0,
        help="Seconds to wait for the replica to become a voter; 0 to return immediately.",
    ),
]


@app.command("list")
@connected
def list_(connection: Connection) -> None:
    """List replicas with their roles and replication progress."""
    answer = connection.ask(lambda client: client.admin.list_replicas())
    connection.show(answer, lambda: _table(answer))


@app.command("add")
@connected
def add(
    connection: Connection,
    replica_id: Id,
    raft: Annotated[str, typer.Option("--raft", help="Raft address, as host:port.")],
    grpc: Annotated[str, typer.Option("--grpc", help="gRPC API address, as host:port.")],
    http: Annotated[str, typer.Option("--http", help="HTTP address, as host:port.")],
    wait: Wait = 60.0,
) -> None:
    """Add a replica to the cluster.

    It joins as a learner and becomes a voter once it has caught up.
    """
    request = admin_pb2.AddReplicaRequest(
        replica_id=replica_id, raft_address=raft, address=grpc, http_address=http
    )
    answer = connection.ask(lambda client: client.admin.add_replica(request))
    _learned(connection, replica_id, answer.index, wait)


@app.command("remove")
@connected
def remove(connection: Connection, replica_id: Id) -> None:
    """Remove a replica from the cluster.

    Stop its process afterwards. A removed leader transfers leadership.
    """
    request = admin_pb2.RemoveReplicaRequest(replica_id=replica_id)
    answer = connection.ask(lambda client: client.admin.remove_replica(request))
    words = f"{replica_id} is removed from the cluster; stop its process"
    connection.show(answer, lambda: output.say(words, note=f"index {answer.index}"))


@app.command("replace")
@connected
def replace(connection: Connection, replica_id: Id, wait: Wait = 60.0) -> None:
    """Let a follower that lost its data rejoin.

    Start the follower with an empty data directory. It becomes a voter again once
    it has caught up. The leader cannot be replaced.
    """
    request = admin_pb2.ReplaceReplicaRequest(replica_id=replica_id)
    answer = connection.ask(lambda client: client.admin.replace_replica(request))
    _learned(connection, replica_id, answer.index, wait)


def _learned(connection: Connection, replica_id: str, index: int, wait: float) -> None:
    """Wait up to `wait` seconds for a learner to become a voter, then print its progress."""

    async def watch(client: Client) -> admin_pb2.ListReplicasResponse:
        left = wait
        while True:
            answer = await client.admin.list_replicas()
            if left <= 0 or any(m.replica_id == replica_id and m.voter for m in answer.members):
                return answer
            if left == wait:
                words = f"{replica_id} is a learner until it has caught up"
                output.say(words, note=f"waiting up to {wait:g} s", error=True)
            left -= LOOK_SECONDS
            await asyncio.sleep(LOOK_SECONDS)

    answer = connection.ask(watch)
    connection.show(answer, lambda: _say(answer, replica_id, index))


def _say(answer: admin_pb2.ListReplicasResponse, replica_id: str, index: int) -> None:
    member = next((each for each in answer.members if each.replica_id == replica_id), None)
    if member is not None and member.voter:
        output.say(f"{replica_id} has caught up and is a voter", note=f"index {index}")
        return
    at = 0 if member is None else member.match_index
    words = f"{replica_id} is a learner at index {at} of {answer.last_index}; it votes once it has caught up"
    output.say(words, note=f"index {index}")


def _table(answer: admin_pb2.ListReplicasResponse) -> None:
    rows = (
        (
            each.replica_id,
            _role(each),
            each.address,
            each.raft_address,
            f"{each.match_index} of {answer.last_index}",
            "-" if each.leader else f"{each.heard_ms} ms ago",
        )
        for each in answer.members
    )
    columns = ("REPLICA", "ROLE", "API", "RAFT", "INDEX", "LAST CONTACT")
    output.console().print(output.table("", columns, rows))
    for each in answer.members:
        if each.stranger:
            story = f"{each.replica_id} runs from an unrecognized data directory and does not count towards the quorum"
            output.say(story, note=f"raftalloc replica replace {each.replica_id}", error=True)


def _role(member: admin_pb2.Member) -> str:
    role = "voter" if member.voter else "learner"
    if member.leader:
        role = "leader" if member.voter else "leader, non-voter"
    return f"{role}, DATA LOST" if member.stranger else role
