"""`raftalloc admin`: leadership transfer, snapshots, configuration checks and recovery."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.cluster import setup
from raftalloc.cli.commands.cluster.config_check import check_config
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.config import load_config

if TYPE_CHECKING:
    from raftalloc.client.client import Client

app = typer.Typer(
    no_args_is_help=True,
    help="Transfer leadership, take snapshots, check settings and end recovery.",
)


@app.command("transfer")
@cluster_command
def transfer(
    connection: Connection,
    to: Annotated[
        str,
        typer.Argument(metavar="REPLICA", help="ID of the new leader. Default: any other replica."),
    ] = "",
) -> None:
    """Transfer leadership to another replica."""
    request = admin_pb2.TransferLeadershipRequest(to_replica_id=to)
    response = connection.call(lambda client: client.admin.transfer_leadership(request))
    connection.show(response, lambda: output.print_line(f"{response.leader_id} is the leader"))


@app.command("snapshot")
@cluster_command
def snapshot(connection: Connection) -> None:
    """Write a state snapshot now.

    Runs on the leader, unless --endpoint names a single replica.
    """

    async def call(client: Client) -> admin_pb2.SnapshotResponse:
        if len(client.endpoints) == 1:
            return await client.admin.snapshot(endpoint=client.endpoints[0])
        status = await client.admin.status()
        return await client.admin.snapshot(endpoint=status.leader_address)

    response = connection.call(call)
    message = f"snapshot of index {response.index}: {response.bytes} bytes in {response.path}"
    connection.show(response, lambda: output.print_line(message))


@app.command("apply-config", hidden=True)
@cluster_command
def apply_config(
    connection: Connection,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="TOML or YAML configuration.")],
) -> None:
    """Apply a file's whole set-up, like `raftalloc apply --all --yes`."""
    config = load_config(file, {}, embedded=True)
    plan = setup.compare(connection, config)
    setup.write(connection, plan)
    nodes = (config.setup[name] for name in ("nodes", "providers") if name in config.setup)
    counts = {
        "queue_settings": len(config.queue_keys),
        "quotas": len(config.quotas),
        "nodes": sum(len(each.settings) for each in nodes),
        "changes": len(plan.changes),
    }
    if connection.as_json:
        return output.show_json(counts)
    summary = ", ".join(f"{name.replace('_', ' ')}: {count}" for name, count in counts.items())
    return output.print_line(f"applied {file}", note=summary)


app.command("check-config")(check_config)


@app.command("resume")
@cluster_command
def resume(connection: Connection) -> None:
    """Leave recovery mode, and restart timers and admission.

    Leases are extended as after an outage. If the cause of the failure is still
    there, this names it and the cluster stays paused.
    """
    request = admin_pb2.ResumeSchedulingRequest()
    response = connection.call(lambda client: client.admin.resume_scheduling(request))
    message = "scheduling has resumed" if response.resumed else "scheduling is not paused"
    connection.show(response, lambda: output.print_line(message, note=f"index {response.index}"))


@app.command("confirm-time")
@cluster_command
def confirm_time(connection: Connection) -> None:
    """Resume retention after cluster time has moved forward by over 30 days.

    Check the time in `raftalloc status` first. Events and usage data that are now
    too old will be deleted.
    """
    request = admin_pb2.ConfirmTimeRequest()
    response = connection.call(lambda client: client.admin.confirm_time(request))
    message = "retention has resumed" if response.step_ms else "retention is not suspended"
    connection.show(response, lambda: output.print_line(message, note=f"index {response.index}"))
