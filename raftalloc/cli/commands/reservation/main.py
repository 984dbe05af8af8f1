"""`raftalloc reservation`: reserve capacity for a future time window."""

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import reservations_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.reservation.options import ReservationOptions
from raftalloc.cli.commands.reservation.quota_names import warn_about_unknown_quotas
from raftalloc.cli.commands.reservation.tables import (
    print_reservation,
    reservation_table,
    warn_unbooked,
    without_later_occurrences,
)
from raftalloc.cli.connection import Connection, cluster_command, cluster_now_ms, read_command
from raftalloc.cli.default_agent import use_own_agent
from raftalloc.client.handles.reservation import find_id
from raftalloc.client.model.reservations import build_change_request, positive_ms, with_lead_time

if TYPE_CHECKING:
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Reserve capacity for a future time window.")

ReservationId = Annotated[
    str, typer.Argument(metavar="ID", help="Reservation ID, NAME or QUOTA/NAME.")
]
AllOccurrences = Annotated[
    bool,
    typer.Option(
        "--all", help="On a terminal, list every occurrence of a series, not only the next."
    ),
]


@app.command("list")
@read_command
def list_reservations(
    connection: Connection,
    workflow: Annotated[str, typer.Option(help="Filter by workflow ID.")] = "",
    everything: AllOccurrences = False,
) -> None:
    """List the reservations that have not ended."""
    show_list(
        connection,
        reservations_pb2.ListReservationsRequest(workflow_id=workflow),
        everything=everything,
    )


def show_list(
    connection: Connection, request: reservations_pb2.ListReservationsRequest, *, everything: bool
) -> None:
    """Fetch and print the reservations."""
    response = connection.call(lambda client: client.reservations.list(request))

    def print_text() -> None:
        shown = list(response.reservations)
        if sys.stdout.isatty() and not everything:
            shown = without_later_occurrences(shown)
        is_past = bool(request.at_index or request.at_time_ms)
        output.print_table(reservation_table(shown, is_past_state=is_past))
        if hidden := len(response.reservations) - len(shown):
            output.print_line(
                "", note=f"`--all` also lists {output.pluralize(hidden, 'later occurrence')}"
            )

    connection.show(response, print_text)


@app.command("show")
@read_command
def show_reservation(connection: Connection, reservation_id: ReservationId) -> None:
    """Show a reservation with its nodes or occurrences."""

    async def call(client: Client) -> reservations_pb2.GetReservationResponse:
        request = reservations_pb2.GetReservationRequest(id=await find_id(client, reservation_id))
        return await client.reservations.get(request)

    response = connection.call(call)
    connection.show(response, lambda: print_reservation(response.reservation))


@app.command("create")
@cluster_command
def create(connection: Connection, options: ReservationOptions) -> None:
    """Reserve resources for a time window, on a schedule or on a condition.

    While a window is open, allocate from it with `raftalloc submit
    --reservation ID|NAME`. Requests of the quotas in --shared-with, or of the --type
    of a standing reservation, draw from it without the ID.

    Examples:
      # Two GPUs for three hours, starting in an hour
      raftalloc reservation create training gpu=2 --start +1h --duration 3h
      # Eight cores for an hour, at 02:00 UTC every day
      raftalloc reservation create backup cpu=8 --cron "0 2 * * *" --duration 1h
      # Four cores that are always kept for the agents of support
      raftalloc reservation create chat cpu=4 --standing --type support
    """

    async def call(client: Client) -> reservations_pb2.ReserveResponse:
        now_ms = await cluster_now_ms(client) if options.start else 0
        request = options.to_request(now_ms)
        await use_own_agent(connection, client, request)
        return await client.reservations.reserve(request)

    response = connection.call(call)
    connection.show(response, lambda: print_reservation(response.reservation))
    warn_unbooked(response.reservation)
    warn_about_unknown_quotas(
        connection, [options.agent_type, *arguments.split_names(options.shared_with or [])]
    )


@app.command("update")
@cluster_command
def update(
    connection: Connection,
    reservation_id: ReservationId,
    resources: Annotated[
        list[str] | None,
        typer.Argument(metavar="KIND=AMOUNT", help="New amounts per node; 0 removes a kind."),
    ] = None,
    start: Annotated[
        str | None, typer.Option(metavar="TIME", help="New start, such as +2h or now.")
    ] = None,
    duration: Annotated[
        str | None,
        typer.Option("--duration", metavar="DURATION", help="New duration, from the start."),
    ] = None,
    nodes: Annotated[
        str | None, typer.Option(metavar="N|all", help="New number of distinct nodes.")
    ] = None,
) -> None:
    """Change a reservation, which keeps its ID and the settings you omit.

    If the change does not fit, the reservation stays as it was.

    Examples:
      # Four GPUs for six hours, from the same start
      raftalloc reservation update 73 gpu=4 --duration 6h
    """
    amounts = arguments.parse_resources(resources, allow_zero=True) if resources else {}
    duration_ms = positive_ms(duration, "duration")

    async def call(client: Client) -> reservations_pb2.ReserveResponse:
        start_ms = 0
        if start is not None:
            now_ms = await cluster_now_ms(client)
            start_ms = with_lead_time(
                arguments.parse_time(start, field="start", now_ms=now_ms), now_ms
            )
        query = reservations_pb2.GetReservationRequest(id=await find_id(client, reservation_id))
        current = (await client.reservations.get(query)).reservation
        request = build_change_request(
            current, resources=amounts, start_ms=start_ms, duration_ms=duration_ms, nodes=nodes
        )
        return await client.reservations.reserve(request)

    response = connection.call(call)
    connection.show(response, lambda: print_reservation(response.reservation))
    warn_unbooked(response.reservation)


@app.command("trigger")
@cluster_command
def trigger(
    connection: Connection,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name given to --on-trigger.")],
) -> None:
    """Fire the conditional reservations that wait for a name.

    Each fires once, and books the earliest window that fits.
    """
    request = reservations_pb2.TriggerRequest(name=name)
    response = connection.call(lambda client: client.reservations.trigger(request))
    message = f"{name} fired {output.pluralize(response.fired_count, 'reservation')}"
    note = f"index {response.index}; `raftalloc reservation list` shows the windows"
    connection.show(response, lambda: output.print_line(message, note=note))


@app.command("cancel")
@cluster_command
def cancel(connection: Connection, reservation_id: ReservationId) -> None:
    """Cancel a reservation and end the allocations made from it.

    They get a notice and the grace period, except your own that named it and have no lease.
    The ID of a recurring reservation cancels all its occurrences.
    """

    async def call(client: Client) -> reservations_pb2.CancelReservationResponse:
        number = await find_id(client, reservation_id)
        return await client.reservations.cancel(
            reservations_pb2.CancelReservationRequest(id=number)
        )

    response = connection.call(call)
    note = f"index {response.index}"
    connection.show(
        response, lambda: output.print_line(f"{reservation_id} is cancelled", note=note)
    )
