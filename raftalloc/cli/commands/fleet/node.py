"""`raftalloc node`: manage the nodes and cluster-wide providers that supply resources."""

import shlex
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.agent.registration import find_node, may_view
from raftalloc.api.gpu_cards import list_cards
from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.fleet.maintenance import (
    DrainOptions,
    book_maintenance,
    format_window,
    send_drain,
)
from raftalloc.cli.commands.fleet.migrate import follow_drain, list_migrations, print_migrations
from raftalloc.cli.connection import Connection, cluster_command, cluster_now_ms, read_command
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import GPU, display_unit, unit_scale
from raftalloc.core.model.resources.card_identity import UUIDS_PREFIX
from raftalloc.errors import InvalidRequest, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.api.v1 import types_pb2
    from raftalloc.cli.table import Table
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Manage nodes and cluster-wide providers.")

NodeId = Annotated[str, typer.Argument(metavar="NODE", help="Node or provider ID.")]
CardNumber = Annotated[
    str | None,
    typer.Option(metavar="CARD", help="Only this GPU, by its CARD number in `node show`."),
]
LIST_ROWS = 200

NONE: Final = ["none"]
"""Option value that clears GPUs, attributes or taints."""


@app.command("list")
@read_command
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

    async def call(client: Client) -> fleet_pb2.ListNodesResponse:
        response = fleet_pb2.ListNodesResponse()
        async for node in client.fleet.list_all_nodes(request):
            if limit and len(response.nodes) == limit:
                response.next_page_after = response.nodes[-1].node_id
                break
            response.nodes.append(node)
        return response

    response = connection.call(call)

    def print_text() -> None:
        output.print_table(_node_table(response.nodes))
        if response.next_page_after:
            output.print_line("", note=f"showing the first {limit}; --limit 0 lists all")

    connection.show(response, print_text)


@app.command("show")
@read_command
def show_node(connection: Connection, node_id: NodeId) -> None:
    """Show the resources, devices and attributes of a node or provider."""

    async def call(client: Client) -> fleet_pb2.Node:
        response = await client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id=node_id))
        if not response.nodes:
            raise Rejected(
                "UNKNOWN_NODE",
                f"node or provider {node_id} not found",
                field="node_id",
                remedy="see `raftalloc node list`",
            )
        return response.nodes[0]

    node = connection.call(call)
    connection.show(node, lambda: _print_node(node))


@app.command("register")
@cluster_command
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
    unset: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY",
            help="Drop an override that `node show` lists, such as capacity.cpu; repeatable.",
        ),
    ] = None,
) -> None:
    """Register or update a node or provider.

    An update keeps the settings you omit, and is safe to repeat. Set a resource
    to 0 to remove it. --gpu, --attribute, --taint and --soft-taint replace their
    earlier values, and `none` clears them. Discovered attributes are kept, and
    discovery never changes a value that you set here.

    Examples:
      # A machine with four A100s, which requests can select by its zone
      raftalloc node register gpu-1 cpu=32 memory=256 --gpu A100:4 -a zone=eu
      # A database whose 100 connections all nodes share
      raftalloc node register postgres db_connections=100 --provider
    """
    devices = arguments.parse_devices(device if device and device != NONE else [])
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id,
        provider=provider,
        capacity=parse_capacity(capacity or [], devices) | ({GPU: 0} if device == NONE else {}),
        devices=devices,
        static=bool(static),
        merge=fleet_pb2.NodeMerge(
            source=fleet_pb2.NodeMerge.SOURCE_OPERATOR, unset=unset, heartbeat=static is False
        ),
    )
    for name, words in (("attributes", attribute), ("taints", taint), ("soft_taints", soft_taint)):
        if words:
            request.merge.replaced.append(name)
            getattr(request, name).update(
                arguments.parse_attributes([] if words == NONE else words)
            )
    response = connection.call(lambda client: _register(client, request))
    connection.show(response, lambda: _print_node(response.node))
    for note in response.notes:
        output.print_line(f"note: {note}", error=True)
    for warning in response.budget_warnings:
        output.print_line(f"warning: {warning}", error=True)
    if attribute:
        _note_overridden_pool(request.attributes.get(POOL_ATTRIBUTE), response.node)


def _note_overridden_pool(given: str | None, node: fleet_pb2.Node) -> None:
    actual = node.attributes.get(POOL_ATTRIBUTE, "")
    if given is not None and given != actual:
        place = f"in pool {actual}" if actual else "outside any pool"
        output.print_line(
            f"note: pool={given} is ignored: `pool move` or the autoscaler put {node.node_id} {place}",
            note=f"use `raftalloc pool move {node.node_id} --to {given}`",
            error=True,
        )


@app.command("heartbeat")
@cluster_command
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
        fleet_pb2.NodeUse(node_id=node_ids[0], shares=arguments.parse_percentages(measure))
        for _ in measure[:1]
    ]
    if measured and len(node_ids) != 1:
        raise InvalidRequest(
            "measure", "applies to a single node", "pass one node, or omit --measure"
        )
    request = fleet_pb2.HeartbeatRequest(node_ids=node_ids, measured=measured)
    response = connection.call(lambda client: client.fleet.heartbeat(request))

    def print_text() -> None:
        accepted = len(node_ids) - len(response.unknown_node_ids)
        output.print_line(f"{output.pluralize(accepted, 'heartbeat')} accepted")
        for unknown in response.unknown_node_ids:
            output.print_line(f"{unknown} is unknown", note="register it again")

    connection.show(response, print_text)
    if response.unknown_node_ids:
        raise typer.Exit(int(output.Exit.FAILURE))


@app.command("cordon")
@cluster_command
def cordon(connection: Connection, node_id: NodeId, gpu: CardNumber = None) -> None:
    """Mark a node or one GPU unschedulable, keeping its current allocations.

    The cordon of a GPU follows the card's UUID, and lasts until `node uncordon
    --gpu`. Reservations leave the card, or are at risk.

    Examples:
      # Take a broken card out of service
      raftalloc node cordon gpu-1 --gpu 2
    """
    request = fleet_pb2.CordonRequest(node_id=node_id, gpu=gpu)
    response = connection.call(lambda client: client.fleet.cordon(request))
    message = f"GPU {gpu} of {node_id} is out of service" if gpu else f"{node_id} is cordoned"
    connection.show(response, lambda: _print_change(message, response))


@app.command("uncordon")
@cluster_command
def uncordon(connection: Connection, node_id: NodeId, gpu: CardNumber = None) -> None:
    """Mark a node or one GPU schedulable again.

    Also cancels a drain or an open maintenance window. Work that the drain had
    begun to migrate stays, unless its holder finishes the move in time.

    A cordoned or withheld GPU returns to service only with --gpu, and then even
    if it is still in use. The node keeps its state.
    """
    request = fleet_pb2.UncordonRequest(node_id=node_id, gpu=gpu)
    moves: list[tuple[types_pb2.Allocation, types_pb2.Allocation]] = []

    async def call(client: Client) -> fleet_pb2.NodeChangeResponse:
        response = await client.fleet.uncordon(request)
        if response.moving_count and not gpu:
            moves.extend(await list_migrations(client, node_id))
        return response

    def print_text() -> None:
        message = f"GPU {gpu} of {node_id} is in service" if gpu else f"{node_id} is ready"
        _print_change(message, response)
        for note in response.notes:
            output.print_line(f"note: {note}")
        if moves:
            print_migrations(moves, response.moving_count)

    response = connection.call(call)
    connection.show(response, print_text)


@app.command("drain")
@cluster_command
def drain(
    connection: Connection,
    node_id: NodeId,
    options: DrainOptions,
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
    they run to completion. Migrations that lack capacity are retried. A second
    drain replaces the deadline of the first.

    With --duration, book a maintenance window instead. Until --start, the node
    runs work that ends in time. The rest is migrated or preempted, and the node
    returns afterwards. `reservation cancel` cancels the window.
    """
    if options.duration is not None:
        if follow:
            raise InvalidRequest("follow", "cannot be combined with --duration", "omit it")
        book_maintenance(connection, node_id, options)
        return

    async def call(client: Client) -> tuple[fleet_pb2.NodeChangeResponse, str]:
        now_ms = await cluster_now_ms(client) if options.deadline or options.start else 0
        request = options.to_request(node_id, now_ms)
        response = await send_drain(client, request, now_ms)
        return await follow_drain(client, request, response) if follow else (response, "draining")

    response, status = connection.call(call)
    counts = f"{response.moving_count} migrating, {response.staying_count} remaining"
    message = f"{node_id} is {status}: {counts}"
    connection.show(response, lambda: _print_change(message, response))


@app.command("remove")
@cluster_command
def remove(
    connection: Connection,
    node_id: NodeId,
    force: Annotated[
        bool, typer.Option("--force", help="End any allocations on the node.")
    ] = False,
) -> None:
    """Remove a node or provider, which must be empty unless --force is passed."""
    request = fleet_pb2.RemoveNodeRequest(node_id=node_id, force=force)
    response = connection.call(lambda client: client.fleet.remove_node(request))
    connection.show(response, lambda: _print_change(f"{node_id} is removed", response))


def _print_change(message: str, response: fleet_pb2.NodeChangeResponse) -> None:
    output.print_line(message, note=f"index {response.index}")


def _node_table(nodes: Iterable[fleet_pb2.Node]) -> Table:
    nodes = list(nodes)
    measured = any(node.measured for node in nodes)
    has_windows = any(node.maintenance for node in nodes)
    has_pools = any(POOL_ATTRIBUTE in node.attributes for node in nodes)
    rows = (
        (
            node.node_id,
            "provider" if node.provider else "node",
            output.enum_name(fleet_pb2.Node.State.Name(node.state))
            + (",THROTTLED" if node.throttled else ""),
            *((node.attributes.get(POOL_ATTRIBUTE, "-"),) if has_pools else ()),
            str(node.allocations_count),
            _format_usage(node) + _format_closed_cards(node),
            *((output.format_shares(node.measured),) if measured else ()),
            " ".join(sorted({device.model for device in node.devices})),
            *((", ".join(map(format_window, node.maintenance[:1])),) if has_windows else ()),
        )
        for node in nodes
    )
    columns = ("NODE", "TYPE", "STATE", *(("POOL",) if has_pools else ()), "LIVE#", "USED/CAPACITY")
    extra_columns = ("MEASURED", "GPUS") if measured else ("GPUS",)
    last_columns = ("MAINTENANCE",) if has_windows else ()
    optional = ("LIVE", "MAINTENANCE", "GPUS", "POOL", "TYPE", "MEASURED")
    return output.table("", (*columns, *extra_columns, *last_columns), rows, optional)


def _format_usage(node: fleet_pb2.Node) -> str:
    return " ".join(
        f"{kind}={output.format_rounded(kind, node.used.get(kind, 0))}/{output.format_rounded(kind, capacity)}"
        for kind, capacity in sorted(node.capacity.items())
    )


def _format_closed_cards(node: fleet_pb2.Node) -> str:
    count = sum(1 for device in node.devices if device.cordoned or device.withheld)
    return f" ({output.pluralize(count, 'GPU')} out of service)" if count else ""


def format_measured(node: fleet_pb2.Node, kind: str) -> str:
    """Format the node's reported utilization, which includes load outside any allocation."""
    return f"{node.measured[kind] / 10:g} %" if kind in node.measured else "-"


def _print_node(node: fleet_pb2.Node) -> None:
    state = output.enum_name(fleet_pb2.Node.State.Name(node.state))
    node_type = "provider" if node.provider else "node"
    output.print_line(f"{node.node_id}: {node_type}, {state}" + (", static" if node.static else ""))
    for kind, percent in sorted(node.throttled.items()):
        output.print_line(f"throttled: {kind} use exceeded {percent}%, only critical work starts")
    if node.drain_deadline_ms:
        output.print_line(f"drain deadline: {output.format_brief_time(node.drain_deadline_ms)}")
    for window in node.maintenance:
        output.print_line(f"maintenance {window.reservation_id}: {format_window(window)}")
    output.print_line(f"{output.pluralize(node.allocations_count, 'allocation')} live")
    closed = node.out_of_service
    rows = [
        (
            kind,
            output.format_rounded(kind, node.used.get(kind, 0)),
            output.format_rounded(kind, node.reserved.get(kind, 0)),
            *((output.format_rounded(kind, closed.get(kind, 0)),) if closed else ()),
            output.format_rounded(kind, capacity),
            display_unit(kind),
            *((format_measured(node, kind),) if node.measured else ()),
        )
        for kind, capacity in sorted(node.capacity.items())
    ]
    closed_column = ("OUT OF SERVICE#",) if closed else ()
    columns = ("KIND", "USED#", "RESERVED#", *closed_column, "CAPACITY#", "UNIT")
    output.print_table(
        output.table("", (*columns, "MEASURED#") if node.measured else columns, rows, ("UNIT",))
    )
    if node.measured:
        output.print_line(
            f"measurements valid until {output.format_brief_time(node.measured_until_ms)}"
        )
    if node.devices:
        _print_devices(node)
    for key, value in sorted(node.attributes.items()):
        if not key.startswith(UUIDS_PREFIX):
            output.print_line(f"{key}={value}")
    for label, taints in (("taint", node.taints), ("soft taint", node.soft_taints)):
        for key, value in sorted(taints.items()):
            output.print_line(f"{label} {key}={value}")
    if node.overrides:
        output.print_line(f"overrides of discovery: {', '.join(node.overrides)}")


def _print_devices(node: fleet_pb2.Node) -> None:
    cards = list_cards(node)
    rows = [
        (str(number), card.index, card.model, f"{device.used / 10:g} %", card.cuda_name)
        for number, (device, card) in enumerate(zip(node.devices, cards, strict=True))
    ]
    columns = ("DEVICE#", "CARD#", "MODEL", "USED#", "CUDA_VISIBLE_DEVICES")
    output.print_table(output.table("", columns, rows))
    for device, card in zip(node.devices, cards, strict=True):
        reasons = ["cordoned"] if device.cordoned else []
        if device.withheld:
            reasons.append(f"withheld until {device.process or 'its former holder'} has left it")
        if reasons:
            output.print_line(
                f"card {card.index} is out of service: {', and '.join(reasons)}",
                note=f"`raftalloc node uncordon {shlex.join((node.node_id, '--gpu', card.index))}` returns it",
            )
        elif card.busy:
            output.print_line(f"card {card.index} is in use by a process without an allocation")


def parse_capacity(words: Sequence[str], devices: Sequence[str]) -> dict[str, int]:
    """Parse `cpu=16 memory=64` into canonical units.

    Raises:
        InvalidRequest: An amount is invalid, or `gpu=` does not match `devices`.
    """
    capacity = arguments.parse_resources(words, field="capacity", allow_zero=True) if words else {}
    gpus = capacity.get(GPU)
    if gpus is not None and not (devices and gpus == len(devices) * unit_scale(GPU)):
        count = max(1, gpus // unit_scale(GPU))
        remedy = f"replace gpu= with a model and count, e.g. --gpu A100:{count}"
        raise InvalidRequest("gpu", "GPUs must be registered by model", remedy)
    return capacity


async def _register(
    client: Client, request: fleet_pb2.RegisterNodeRequest
) -> fleet_pb2.RegisterNodeResponse:
    if not await may_view(client):
        return await client.fleet.register_node(request)
    existing = await find_node(client, request.node_id)
    if existing is not None and request.provider and not existing.provider:
        raise InvalidRequest(
            "node_id",
            f"{existing.node_id} is already registered as a node",
            "choose another ID for the provider",
        )
    if existing is not None:
        request.provider = existing.provider
    elif not (request.capacity or request.devices):
        problem = "a new node needs at least one resource"
        remedy = "specify its capacity, e.g. cpu=16 memory=64"
        raise InvalidRequest("KIND=AMOUNT", problem, remedy)
    try:
        return await client.fleet.register_node(request)
    except Rejected as error:
        if error.code != "WRONG_SCOPE" or existing is not None:
            raise
        remedy = f"{'omit' if request.provider else 'add'} --provider: {error.remedy}"
        raise Rejected(error.code, error.message, field=error.field, remedy=remedy) from error
