"""`raftalloc node`: manage the nodes and cluster-wide providers that supply resources."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.migrate import draw_moves, follow_drain, moves_from
from raftalloc.cli.connection import Connection, connected, group_now_ms
from raftalloc.core.model.quantities import GPU, scale_of, text_of, unit_of
from raftalloc.errors import InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from rich.table import Table

    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Manage nodes and cluster-wide providers.")

NodeId = Annotated[str, typer.Argument(metavar="NODE", help="Node or provider ID.")]
LIST_ROWS = 200

NONE: Final = ["none"]
"""Option value that clears GPUs, attributes or taints."""
_TABLES: Final = ("attributes", "taints", "soft_taints")


@app.command("list")
@connected
def list_nodes(
    connection: Connection,
    providers: Annotated[bool, typer.Option("--providers", help="List only providers.")] = False,
    limit: Annotated[
        int, typer.Option(min=0, help="Maximum number of rows; 0 for all.")
    ] = LIST_ROWS,
) -> None:
    """List nodes and providers with usage and capacity, in registration order."""
    show_list(connection, fleet_pb2.ListNodesRequest(providers_only=providers), limit)


def show_list(connection: Connection, request: fleet_pb2.ListNodesRequest, limit: int) -> None:
    """Fetch and print up to `limit` nodes (0 for all)."""

    async def ask(client: Client) -> fleet_pb2.ListNodesResponse:
        answer = fleet_pb2.ListNodesResponse()
        async for node in client.fleet.list_all_nodes(request):
            if limit and len(answer.nodes) == limit:
                answer.next_page_after = answer.nodes[-1].node_id
                break
            answer.nodes.append(node)
        return answer

    answer = connection.ask(ask)

    def draw() -> None:
        output.console().print(_table(answer.nodes))
        if answer.next_page_after:
            output.say("", note=f"showing the first {limit}; --limit 0 lists all")

    connection.show(answer, draw)


@app.command("show")
@connected
def show_node(connection: Connection, node_id: NodeId) -> None:
    """Show the resources, devices and attributes of a node or provider."""

    async def ask(client: Client) -> fleet_pb2.Node:
        answer = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=node_id))
        if not answer.nodes:
            raise Rejected(
                "UNKNOWN_NODE",
                f"node or provider {node_id} not found",
                field="node_id",
                remedy="see `raftalloc node list`",
            )
        return answer.nodes[0]

    node = connection.ask(ask)
    connection.show(node, lambda: _draw_node(node))


@app.command("register")
@connected
def register(
    connection: Connection,
    node_id: NodeId,
    capacity: Annotated[
        list[str] | None,
        typer.Argument(metavar="KIND=AMOUNT", help="Capacity, such as cpu=16 memory=64."),
    ] = None,
    device: Annotated[
        list[str] | None,
        typer.Option(
            "--gpu",
            metavar="MODEL[:COUNT]",
            help="GPU model and count, such as A100:4; repeatable.",
        ),
    ] = None,
    attribute: Annotated[
        list[str] | None,
        typer.Option(
            "--attribute",
            "-a",
            metavar="KEY=VALUE",
            help="Attribute for constraints to match; repeatable.",
        ),
    ] = None,
    taint: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE", help="Accept only requests that tolerate this taint; repeatable."
        ),
    ] = None,
    soft_taint: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="Prefer other nodes unless the request tolerates this taint; repeatable.",
        ),
    ] = None,
    provider: Annotated[
        bool,
        typer.Option(
            "--provider",
            help="Register a provider of cluster-wide resources, such as db_connections or api_quota.",
        ),
    ] = False,
    static: Annotated[
        bool | None,
        typer.Option(
            "--static/--heartbeat",
            help="Do not require heartbeats (default for a new node), or mark the node lost when they stop.",
        ),
    ] = None,
) -> None:
    """Register or update a node or provider.

    An update keeps the settings you omit, and is safe to repeat. Set a resource
    to 0 to remove it. Pass `none` to --gpu, --attribute, --taint or --soft-taint
    to clear that setting.
    """
    said = {"devices": device, "attributes": attribute, "taints": taint, "soft_taints": soft_taint}
    named = [name for name, words in said.items() if words]
    words = {name: said[name] or [] for name in named if said[name] != NONE}
    devices = arguments.devices(words.get("devices", []))
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id,
        provider=provider,
        capacity=capacity_of(capacity or [], devices),
        devices=devices,
        static=static is not False,
        attributes=arguments.attributes(words.get("attributes", [])),
        taints=arguments.attributes(words.get("taints", [])),
        soft_taints=arguments.attributes(words.get("soft_taints", [])),
    )
    if static is not None:
        named.append("static")
    answer = connection.ask(lambda client: merge_and_register(client, request, named))
    connection.show(answer, lambda: _draw_node(answer.node))


@app.command("heartbeat")
@connected
def heartbeat(
    connection: Connection,
    node_ids: Annotated[list[str], typer.Argument(metavar="NODE", help="Node IDs.")],
    measure: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND=PERCENT", help="Measured utilization, such as cpu=62.5; repeatable."
        ),
    ] = None,
) -> None:
    """Send a heartbeat for one or more nodes.

    Exits with 1 if a node is not registered.
    """
    measure = measure or []
    measured = [
        fleet_pb2.NodeUse(node_id=node_ids[0], shares=arguments.percents(measure))
        for _ in measure[:1]
    ]
    if measured and len(node_ids) != 1:
        raise InvalidRequest(
            "measure", "applies to a single node", "pass one node, or omit --measure"
        )
    request = fleet_pb2.HeartbeatRequest(node_ids=node_ids, measured=measured)
    answer = connection.ask(lambda client: client.fleet.heartbeat(request))

    def draw() -> None:
        known = len(node_ids) - len(answer.unknown_node_ids)
        output.say(f"{output.counted(known, 'heartbeat')} accepted")
        for unknown in answer.unknown_node_ids:
            output.say(f"{unknown} is unknown", note="register it again")

    connection.show(answer, draw)
    if answer.unknown_node_ids:
        raise typer.Exit(int(output.Exit.NO))


@app.command("cordon")
@connected
def cordon(connection: Connection, node_id: NodeId) -> None:
    """Mark a node unschedulable, keeping its current allocations."""
    request = fleet_pb2.CordonRequest(node_id=node_id)
    answer = connection.ask(lambda client: client.fleet.cordon(request))
    connection.show(answer, lambda: _changed(f"{node_id} is cordoned", answer))


@app.command("uncordon")
@connected
def uncordon(connection: Connection, node_id: NodeId) -> None:
    """Mark a node schedulable again.

    Also cancels a drain. Migrations already in progress continue.
    """
    moves: list[types_pb2.Allocation] = []

    async def ask(client: Client) -> fleet_pb2.NodeChangeResponse:
        answer = await client.fleet.uncordon(fleet_pb2.UncordonRequest(node_id=node_id))
        if answer.moving_count:
            moves.extend(await moves_from(client, node_id))
        return answer

    def draw() -> None:
        _changed(f"{node_id} is ready", answer)
        if moves:
            draw_moves(moves, answer.moving_count)

    answer = connection.ask(ask)
    connection.show(answer, draw)


@app.command("drain")
@connected
def drain(
    connection: Connection,
    node_id: NodeId,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="End the remaining allocations at this time, such as 10m or 2026-12-01T09:00:00Z.",
        ),
    ] = None,
    in_place: Annotated[
        bool,
        typer.Option("--in-place", help="Wait for allocations to end instead of migrating them."),
    ] = False,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            help="Wait until the node is empty, retrying migrations that lacked capacity.",
        ),
    ] = False,
) -> None:
    """Cordon a node and migrate its allocations elsewhere.

    Allocations still on the node at the deadline are ended. Without --deadline,
    they run to completion. Repeat the command to retry migrations that lacked
    capacity.
    """

    async def ask(client: Client) -> fleet_pb2.NodeChangeResponse:
        request = fleet_pb2.DrainRequest(node_id=node_id, in_place=in_place)
        if deadline is not None:
            now_ms = await group_now_ms(client)
            request.deadline_ms = arguments.deadline(deadline, field="deadline", now_ms=now_ms)
        answer = await client.fleet.drain(request)
        return await follow_drain(client, request, answer) if follow else answer

    answer = connection.ask(ask)
    counts = f"{answer.moving_count} migrating, {answer.staying_count} remaining"
    words = f"{node_id} is {'drained' if follow else 'draining'}: {counts}"
    connection.show(answer, lambda: _changed(words, answer))


@app.command("remove")
@connected
def remove(
    connection: Connection,
    node_id: NodeId,
    force: Annotated[
        bool, typer.Option("--force", help="End any allocations on the node.")
    ] = False,
) -> None:
    """Remove a node or provider, which must be empty unless --force is passed."""
    request = fleet_pb2.RemoveNodeRequest(node_id=node_id, force=force)
    answer = connection.ask(lambda client: client.fleet.remove_node(request))
    connection.show(answer, lambda: _changed(f"{node_id} is removed", answer))


def _changed(words: str, answer: fleet_pb2.NodeChangeResponse) -> None:
    output.say(words, note=f"index {answer.index}")


def _table(nodes: Iterable[fleet_pb2.Node]) -> Table:
    nodes = list(nodes)
    measured = any(node.measured for node in nodes)
    rows = (
        (
            node.node_id,
            "provider" if node.provider else "node",
            output.enum_name(fleet_pb2.Node.State.Name(node.state)),
            str(node.allocations_count),
            _shares(node),
            *((output.shares(node.measured),) if measured else ()),
            " ".join(sorted({device.model for device in node.devices})),
        )
        for node in nodes
    )
    columns = ("NODE", "TYPE", "STATE", "LIVE#", "USED/CAPACITY")
    more = ("MEASURED", "GPUS") if measured else ("GPUS",)
    return output.table("", (*columns, *more), rows)


def _shares(node: fleet_pb2.Node) -> str:
    return " ".join(
        f"{kind}={text_of(kind, node.used.get(kind, 0))}/{text_of(kind, capacity)}"
        for kind, capacity in sorted(node.capacity.items())
    )


def measured_share(node: fleet_pb2.Node, kind: str) -> str:
    """Format the node's reported utilization, which includes load outside any allocation."""
    return f"{node.measured[kind] / 10:g} %" if kind in node.measured else "-"


def _draw_node(node: fleet_pb2.Node) -> None:
    out = output.console()
    state = output.enum_name(fleet_pb2.Node.State.Name(node.state))
    sort = "provider" if node.provider else "node"
    output.say(f"{node.node_id}: {sort}, {state}" + (", static" if node.static else ""))
    if node.drain_deadline_ms:
        output.say(f"drain deadline: {output.moment(node.drain_deadline_ms)}")
    output.say(f"{node.allocations_count} allocations live")
    rows = [
        (
            kind,
            text_of(kind, node.used.get(kind, 0)),
            text_of(kind, node.reserved.get(kind, 0)),
            text_of(kind, capacity),
            unit_of(kind),
            *((measured_share(node, kind),) if node.measured else ()),
        )
        for kind, capacity in sorted(node.capacity.items())
    ]
    columns = ("KIND", "USED#", "RESERVED#", "CAPACITY#", "UNIT")
    out.print(output.table("", (*columns, "MEASURED#") if node.measured else columns, rows))
    if node.measured:
        output.say(f"measurements valid until {output.moment(node.measured_until_ms)}")
    if node.devices:
        devices = [
            (str(number), device.model, f"{device.used / 10:g} %")
            for number, device in enumerate(node.devices)
        ]
        out.print(output.table("", ("DEVICE#", "MODEL", "USED#"), devices))
    for key, value in sorted(node.attributes.items()):
        output.say(f"{key}={value}")
    for which, taints in (("taint", node.taints), ("soft taint", node.soft_taints)):
        for key, value in sorted(taints.items()):
            output.say(f"{which} {key}={value}")


def capacity_of(words: Sequence[str], devices: Sequence[str]) -> dict[str, int]:
    """Parse `cpu=16 memory=64` into canonical units.

    Raises:
        InvalidRequest: An amount is invalid, or `gpu=` does not match `devices`.
    """
    found = arguments.resources(words, field="capacity", zero=True) if words else {}
    gpus = found.get(GPU)
    if gpus is not None and not (devices and gpus == len(devices) * scale_of(GPU)):
        count = max(1, gpus // scale_of(GPU))
        remedy = f"replace gpu= with a model and count, e.g. --gpu A100:{count}"
        raise InvalidRequest("gpu", "GPUs must be registered by model", remedy)
    return found


async def merge_and_register(
    client: Client, request: fleet_pb2.RegisterNodeRequest, named: Collection[str]
) -> fleet_pb2.RegisterNodeResponse:
    """Register a node. An existing node keeps the request fields not in `explicit_fields`."""
    known = await _known(client, request.node_id)
    if known is not None and request.provider and not known.provider:
        raise InvalidRequest(
            "node_id",
            f"{known.node_id} is already registered as a node",
            "choose another ID for the provider",
        )
    if known is not None:
        _keep(request, known, named)
    elif not (request.capacity or request.devices):
        problem, remedy = (
            "a new node needs at least one resource",
            "specify its capacity, e.g. cpu=16 memory=64",
        )
        raise InvalidRequest("KIND=AMOUNT", problem, remedy)
    try:
        return await client.fleet.register_node(request)
    except Rejected as error:
        if error.code != "WRONG_SCOPE" or known is not None:
            raise
        remedy = f"{'omit' if request.provider else 'add'} --provider: {error.remedy}"
        raise Rejected(error.code, error.message, field=error.field, remedy=remedy) from error


async def _known(client: Client, node_id: str) -> fleet_pb2.Node | None:
    try:
        listed = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=node_id))
    except Rejected as error:
        if error.code != "UNKNOWN_NODE":
            raise
        return None
    return listed.nodes[0]


def _keep(
    request: fleet_pb2.RegisterNodeRequest, known: fleet_pb2.Node, named: Collection[str]
) -> None:
    request.provider = request.provider or known.provider
    for kind, amount in known.capacity.items():
        if kind != GPU and kind not in request.capacity:
            request.capacity[kind] = amount
    if "devices" not in named:
        request.devices.extend(device.model for device in known.devices)
    for name in _TABLES:
        if name not in named:
            getattr(request, name).update(getattr(known, name))
    if "static" not in named:
        request.static = known.static
