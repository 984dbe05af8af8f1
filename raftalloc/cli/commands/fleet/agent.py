"""`raftalloc agent`: run the node agent."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.agent.runner import AgentRunner
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import Connection, cluster_command

if TYPE_CHECKING:
    from raftalloc.api.v1 import fleet_pb2


@cluster_command
def agent(
    connection: Connection,
    node_id: Annotated[str, typer.Option(help="Node ID. Default: the hostname.")] = "",
    attribute: Annotated[
        list[str] | None,
        typer.Option(
            "--attribute",
            "-a",
            metavar="KEY=VALUE",
            help="Add or override an attribute; repeatable.",
        ),
    ] = None,
    capacity: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND=AMOUNT",
            help="Override a discovered capacity, such as disk=100; 0 omits the resource. Repeatable.",
        ),
    ] = None,
    disk_path: Annotated[
        Path, typer.Option(exists=True, help="A path on the filesystem to offer as disk.")
    ] = Path("/"),
    measure: Annotated[bool, typer.Option(help="Report measured utilization.")] = True,
    show: Annotated[
        bool, typer.Option("--show", "--dry-run", help="Print what was discovered and exit.")
    ] = False,
) -> None:
    """Register this machine as a node and send heartbeats.

    Discovers CPUs, memory, disk, network and NVIDIA GPUs. Runs until Ctrl-C or
    SIGTERM; the node is marked lost once its heartbeats stop.

    The node keeps --attribute and --capacity values until they are changed, or
    dropped with `node register --unset`. Values from `node register` override them.
    """
    overrides = (
        arguments.parse_resources(capacity, field="capacity", allow_zero=True) if capacity else {}
    )
    attributes = arguments.parse_attributes(attribute or [])
    runner = AgentRunner(node_id, attributes, overrides, str(disk_path), measure)
    if show:
        registration = runner.preview()
        connection.show(registration, lambda: _print_registration(registration))
    else:
        connection.call(runner.run)


def _print_registration(registration: fleet_pb2.RegisterNodeRequest) -> None:
    output.print_line(f"{registration.node_id}: {output.format_amounts(registration.capacity)}")
    for number, model in enumerate(registration.devices):
        output.print_line(f"GPU {number}: {model}")
    for key, value in sorted(registration.attributes.items()):
        output.print_line(f"{key}={value}")
