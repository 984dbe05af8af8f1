"""`raftalloc replica`: Raft membership changes."""

import asyncio
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.commands.cluster.membership_advice import describe_unreachable_learner
from raftalloc.cli.connection import Connection, cluster_command

if TYPE_CHECKING:
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="List, add, remove and replace replicas.")

POLL_SECONDS: Final = 0.2
ReplicaId = Annotated[
    str, typer.Argument(metavar="REPLICA", help="Replica ID, as in cluster.toml.")
]
Wait = Annotated[
    float,
    typer.Option(
        "--wait",
        metavar="DURATION",
        parser=seconds_parser(),
        help="Time to wait for the replica to become a voter; 0 to return immediately.",
    ),
]


@app.command("list")
@cluster_command
def list_(connection: Connection) -> None:
    """List replicas with their roles and replication progress."""
    response = connection.call(lambda client: client.admin.list_replicas())
    connection.show(response, lambda: _print_members(response))


@app.command("add")
@cluster_command
def add(
    connection: Connection,
    replica_id: ReplicaId,
    raft: Annotated[str, typer.Option("--raft", metavar="HOST:PORT", help="Raft address.")],
    grpc: Annotated[str, typer.Option("--grpc", metavar="HOST:PORT", help="gRPC API address.")],
    http: Annotated[str, typer.Option("--http", metavar="HOST:PORT", help="HTTP address.")],
    wait: Wait = 60.0,
) -> None:
    """Add a replica to the cluster.

    It joins as a learner and becomes a voter once it has caught up, and the leader
    reaches it at both --raft and --grpc.
    """
    request = admin_pb2.AddReplicaRequest(
        replica_id=replica_id, raft_address=raft, address=grpc, http_address=http
    )
    response = connection.call(lambda client: client.admin.add_replica(request))
    _wait_for_promotion(connection, replica_id, response.index, wait)


@app.command("remove")
@cluster_command
def remove(connection: Connection, replica_id: ReplicaId) -> None:
    """Remove a replica from the cluster.

    Stop its process afterwards. A removed leader transfers leadership.
    """
    request = admin_pb2.RemoveReplicaRequest(replica_id=replica_id)
    response = connection.call(lambda client: client.admin.remove_replica(request))
    message = f"{replica_id} is removed from the cluster; stop its process"
    connection.show(response, lambda: output.print_line(message, note=f"index {response.index}"))


@app.command("replace")
@cluster_command
def replace(connection: Connection, replica_id: ReplicaId, wait: Wait = 60.0) -> None:
    """Let a follower that lost its data rejoin.

    Start the follower with an empty data directory. It becomes a voter again once
    it has caught up. The leader cannot be replaced.
    """
    request = admin_pb2.ReplaceReplicaRequest(replica_id=replica_id)
    response = connection.call(lambda client: client.admin.replace_replica(request))
    _wait_for_promotion(connection, replica_id, response.index, wait)


def _wait_for_promotion(connection: Connection, replica_id: str, index: int, wait: float) -> None:
    """Wait up to `wait` seconds for a learner to become a voter, then print its progress."""

    async def watch(client: Client) -> admin_pb2.ListReplicasResponse:
        remaining_s = wait
        while True:
            response = await client.admin.list_replicas()
            if remaining_s <= 0 or any(
                m.replica_id == replica_id and m.voter for m in response.members
            ):
                return response
            if remaining_s == wait:
                message = f"{replica_id} is a learner until it has caught up"
                output.print_line(message, note=f"waiting up to {wait:g} s", error=True)
            remaining_s -= POLL_SECONDS
            await asyncio.sleep(POLL_SECONDS)

    response = connection.call(watch)
    connection.show(response, lambda: _print_promotion(response, replica_id, index))


def _print_promotion(response: admin_pb2.ListReplicasResponse, replica_id: str, index: int) -> None:
    member = next(
        (replica for replica in response.members if replica.replica_id == replica_id), None
    )
    if member is not None and member.voter:
        output.print_line(f"{replica_id} has caught up and is a voter", note=f"index {index}")
        return
    match_index = 0 if member is None else member.match_index
    message = f"{replica_id} is a learner at index {match_index} of {response.last_index}; it votes once caught up"
    output.print_line(message, note=f"index {index}")
    if member is not None:
        _warn_if_unreachable(member)


def _warn_if_unreachable(member: admin_pb2.Member) -> None:
    if member.unreachable_addresses and not member.voter:
        problem = describe_unreachable_learner(member.replica_id, member.unreachable_addresses)
        output.print_line(problem.text, note=problem.remedy, error=True)


def _print_members(response: admin_pb2.ListReplicasResponse) -> None:
    rows = (
        (
            replica.replica_id,
            _format_role(replica),
            replica.address,
            replica.raft_address,
            f"{replica.match_index} of {response.last_index}",
            "-" if replica.leader else f"{replica.heard_ms} ms ago",
        )
        for replica in response.members
    )
    columns = ("REPLICA", "ROLE", "API", "RAFT", "INDEX", "LAST CONTACT")
    output.print_table(output.table("", columns, rows, ("RAFT",)))
    for replica in response.members:
        _warn_if_unreachable(replica)
        if replica.stranger:
            warning = f"{replica.replica_id} has an unrecognized data directory and does not count towards the quorum"
            output.print_line(
                warning, note=f"raftalloc replica replace {replica.replica_id}", error=True
            )


def _format_role(member: admin_pb2.Member) -> str:
    role = "voter" if member.voter else "learner"
    if member.leader:
        role = "leader" if member.voter else "leader, non-voter"
    return f"{role}, DATA LOST" if member.stranger else role
