"""`raftalloc at`: run the list commands against a past state."""

from typing import Annotated

import typer

from raftalloc.api.v1 import (
    allocator_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    usage_pb2,
)
from raftalloc.cli.at_option import AtOptions, IndexOption, TimeOption
from raftalloc.cli.commands.accounting import usage
from raftalloc.cli.commands.fleet import node
from raftalloc.cli.commands.pool import main as pool
from raftalloc.cli.commands.quota import main
from raftalloc.cli.commands.requests import allocation
from raftalloc.cli.commands.requests.allocation import LIST_ROWS, State
from raftalloc.cli.commands.requests.queue import PAGE_SIZE
from raftalloc.cli.commands.requests.queue import show_list as show_queue
from raftalloc.cli.commands.reservation import main as reservation
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.errors import InvalidRequest

app = typer.Typer(no_args_is_help=True, help="Show the cluster state at a past log index or time.")

Limit = Annotated[int, typer.Option(min=0, help="Maximum number of rows; 0 for all.")]
Agent = Annotated[str, typer.Option(help="Filter by agent ID.")]
AgentType = Annotated[str, typer.Option("--type", help="Filter by agent type.")]
Workflow = Annotated[str, typer.Option(help="Filter by workflow ID.")]


@app.callback()
def which(context: typer.Context, index: IndexOption = 0, time: TimeOption = "") -> None:
    """Accept --index and --time before the subcommand as well as after it."""
    context.obj = AtOptions(index, time)


@app.command("allocations")
@cluster_command
def allocations(
    connection: Connection,
    context: typer.Context,
    moment: AtOptions,
    agent: Agent = "",
    agent_type: AgentType = "",
    workflow: Workflow = "",
    node_id: Annotated[str, typer.Option("--node", help="Filter by node ID.")] = "",
    state: Annotated[
        State, typer.Option(case_sensitive=False, help="Filter by state.")
    ] = State.ANY,
    limit: Limit = LIST_ROWS,
) -> None:
    """List the allocations and pending requests at that point, ordered by ID."""
    request = allocator_pb2.ListRequest(
        agent_id=agent,
        agent_type=agent_type,
        workflow_id=workflow,
        node_id=node_id,
        state=state.message,
    )
    allocation.show_list(connection, _apply_at_options(connection, context, moment, request), limit)


@app.command("queue")
@cluster_command
def queue(
    connection: Connection,
    context: typer.Context,
    moment: AtOptions,
    limit: Annotated[
        int, typer.Option(min=1, max=1000, help="Maximum number of rows.")
    ] = PAGE_SIZE,
    after: Annotated[int, typer.Option(min=0, help="Start after this queue position.")] = 0,
) -> None:
    """List the pending requests at that point, in scheduling order."""
    request = queue_pb2.ListQueueRequest(page_size=limit, page_after=after)
    show_queue(connection, _apply_at_options(connection, context, moment, request))


@app.command("nodes")
@cluster_command
def nodes(
    connection: Connection,
    context: typer.Context,
    moment: AtOptions,
    providers: Annotated[bool, typer.Option("--providers", help="List only providers.")] = False,
    limit: Limit = node.LIST_ROWS,
) -> None:
    """List the nodes and providers at that point, with usage and capacity."""
    request = fleet_pb2.ListNodesRequest(providers_only=providers)
    node.show_list(connection, _apply_at_options(connection, context, moment, request), limit)


@app.command("pools")
@cluster_command
def pools(connection: Connection, context: typer.Context, moment: AtOptions) -> None:
    """List the pools at that point, with their size and usage."""
    request = _apply_at_options(connection, context, moment, pools_pb2.ListPoolsRequest())
    pool.show_list(connection, request)


@app.command("quotas")
@cluster_command
def quotas(
    connection: Connection,
    context: typer.Context,
    moment: AtOptions,
    everything: Annotated[
        bool, typer.Option("--all", help="Include agent types that had no explicit quota.")
    ] = False,
) -> None:
    """List the quotas at that point, with their usage."""
    request = quotas_pb2.ListQuotasRequest(with_implicit=everything)
    main.show_list(connection, _apply_at_options(connection, context, moment, request))


@app.command("reservations")
@cluster_command
def reservations(
    connection: Connection,
    context: typer.Context,
    moment: AtOptions,
    workflow: Workflow = "",
    everything: reservation.AllOccurrences = False,
) -> None:
    """List the reservations that had not ended at that point."""
    request = reservations_pb2.ListReservationsRequest(workflow_id=workflow)
    request = _apply_at_options(connection, context, moment, request)
    reservation.show_list(connection, request, everything=everything)


@app.command("utilization", hidden=True)
@cluster_command
def utilization(connection: Connection, context: typer.Context, moment: AtOptions) -> None:
    """Show fleet usage and capacity at that point, like `raftalloc usage --time TIME`."""
    request = _apply_at_options(connection, context, moment, usage_pb2.UtilizationRequest())
    usage.show_usage(connection, request)


def _apply_at_options[
    HistoricalRequest: (
        allocator_pb2.ListRequest,
        fleet_pb2.ListNodesRequest,
        pools_pb2.ListPoolsRequest,
        queue_pb2.ListQueueRequest,
        quotas_pb2.ListQuotasRequest,
        reservations_pb2.ListReservationsRequest,
        usage_pb2.UtilizationRequest,
    )
](
    connection: Connection, context: typer.Context, moment: AtOptions, request: HistoricalRequest
) -> HistoricalRequest:
    """Set the request's index or time from the options before or after the subcommand.

    Raises:
        InvalidRequest: The options appear in both places, or in neither.
    """
    before = context.find_object(AtOptions) or AtOptions()
    if before.is_set and moment.is_set:
        field = "time" if moment.time else "index"
        problem = "an index or time is specified both before and after the subcommand"
        raise InvalidRequest(field, problem, "specify it once")
    selected = moment if moment.is_set else before
    if not selected.is_set:
        remedy = "pass --index N, --time 2026-12-01T09:00:00Z or --time -2h"
        raise InvalidRequest("index or time", "is required", remedy)
    request.at_index, request.at_time_ms = selected.resolve(connection)
    return request
