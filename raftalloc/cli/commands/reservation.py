"""`raftalloc reservation`: reserve capacity for a future time window."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import reservations_pb2, types_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import Connection, cluster_command, cluster_now_ms, read_command

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rich.table import Table

    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Reserve capacity for a future time window.")

MIN_LEAD_TIME_MS: Final = 1000
"""Minimum lead time, so that a start of `now` is not in the past when the cluster decides."""
ReservationId = Annotated[int, typer.Argument(metavar="ID", min=1, help="Reservation ID.")]


@app.command("list")
@read_command
def list_reservations(
    connection: Connection,
    workflow: Annotated[str, typer.Option(help="Filter by workflow ID.")] = "",
) -> None:
    """List booked and open reservations."""
    show_list(connection, reservations_pb2.ListReservationsRequest(workflow_id=workflow))


def show_list(connection: Connection, request: reservations_pb2.ListReservationsRequest) -> None:
    """Fetch and print the reservations."""
    response = connection.call(lambda client: client.reservations.list(request))
    connection.show(
        response, lambda: output.console().print(_reservation_table(response.reservations))
    )


@app.command("show")
@read_command
def show_reservation(connection: Connection, reservation_id: ReservationId) -> None:
    """Show the details of a reservation."""
    request = reservations_pb2.GetReservationRequest(id=reservation_id)
    response = connection.call(lambda client: client.reservations.get(request))
    connection.show(response, lambda: _print_reservation(response.reservation))


@app.command("create")
@cluster_command
def create(
    connection: Connection,
    workflow: Annotated[
        str, typer.Argument(metavar="WORKFLOW", help="ID of the workflow to reserve for.")
    ],
    resources: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND=AMOUNT", help="Resources to reserve, such as cpu=8 memory=16 gpu=1."
        ),
    ],
    start: Annotated[
        str,
        typer.Option(metavar="TIME", help="Start time, such as 2026-12-01T09:00:00Z, +10m or now."),
    ],
    duration: Annotated[
        str, typer.Option(metavar="DURATION", help="Duration of the window, such as 2h.")
    ],
    agent: Annotated[str, typer.Option(help="ID of the agent to reserve for.")] = "",
    agent_type: Annotated[
        str, typer.Option("--type", help="Agent type whose quota is charged.")
    ] = "",
    priority: Annotated[
        arguments.Priority, typer.Option(case_sensitive=False, help="Reservation priority.")
    ] = arguments.Priority.MEDIUM,
    gpu_model: Annotated[
        list[str] | None, typer.Option(metavar="MODEL", help="Acceptable GPU model; repeatable.")
    ] = None,
    constraint: Annotated[
        list[str] | None,
        typer.Option(
            "--constraint",
            "-c",
            metavar="KEY=A,B",
            help="Required node attribute, such as zone=a,b or generation>3; repeatable.",
        ),
    ] = None,
) -> None:
    """Reserve resources for a time window.

    While the window is open, allocate from it with `raftalloc submit
    --reservation ID`.
    """
    request = reservations_pb2.ReserveRequest(
        workflow_id=workflow,
        agent_id=agent,
        agent_type=agent_type,
        priority=priority.message,
        resources=arguments.parse_resources(resources),
        gpu_models=gpu_model or [],
        constraints=arguments.parse_constraints(constraint or []),
        duration_ms=arguments.parse_duration(duration, field="duration"),
    )

    async def call(client: Client) -> reservations_pb2.ReserveResponse:
        now_ms = await cluster_now_ms(client)
        start_ms = arguments.parse_time(start, field="start", now_ms=now_ms)
        begins_now = now_ms <= start_ms < now_ms + MIN_LEAD_TIME_MS
        request.start_ms = now_ms + MIN_LEAD_TIME_MS if begins_now else start_ms
        return await client.reservations.reserve(request)

    response = connection.call(call)
    connection.show(response, lambda: _print_reservation(response.reservation))


@app.command("cancel")
@cluster_command
def cancel(connection: Connection, reservation_id: ReservationId) -> None:
    """Cancel a reservation and end the allocations made from it."""
    request = reservations_pb2.CancelReservationRequest(id=reservation_id)
    response = connection.call(lambda client: client.reservations.cancel(request))
    note = f"index {response.index}"
    connection.show(
        response, lambda: output.print_line(f"{reservation_id} is cancelled", note=note)
    )


def _format_state(reservation: reservations_pb2.Reservation) -> str:
    name = output.enum_name(reservations_pb2.Reservation.State.Name(reservation.state))
    return f"{name}, at risk" if reservation.risk_reason else name


def _reservation_table(reservations: Iterable[reservations_pb2.Reservation]) -> Table:
    rows = (
        (
            str(reservation.id),
            _format_state(reservation),
            reservation.workflow_id,
            output.format_amounts(reservation.resources),
            reservation.node_id or "-",
            output.format_time(reservation.start_ms),
            output.format_duration(reservation.end_ms - reservation.start_ms),
        )
        for reservation in reservations
    )
    columns = ("ID#", "STATE", "WORKFLOW", "RESOURCES", "NODE", "START", "DURATION")
    return output.table("", columns, rows)


def _print_reservation(reservation: reservations_pb2.Reservation) -> None:
    priority = output.enum_name(types_pb2.Priority.Name(reservation.priority))
    rows = [
        ("reservation", str(reservation.id)),
        ("state", f"{_format_state(reservation)} {reservation.end_reason}".strip()),
        ("cause", f"{reservation.risk_reason} {reservation.risk_node_id}".strip()),
        ("workflow", reservation.workflow_id),
        ("agent", reservation.agent_id),
        ("charged to", reservation.agent_type),
        ("priority", priority),
        ("resources", output.format_amounts(reservation.resources)),
        ("remaining", output.format_amounts(reservation.remaining)),
        ("node", reservation.node_id),
        ("start", output.format_time(reservation.start_ms)),
        ("end", output.format_time(reservation.end_ms)),
        ("index", str(reservation.index or "")),
    ]
    output.console().print(output.table("", ("", ""), [row for row in rows if row[1]]))
