"""The options of `node drain`, and its maintenance windows."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.agent.registration import find_node, may_view
from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import cluster_now_ms
from raftalloc.client.model.drains import build_drain_request, find_replaced

if TYPE_CHECKING:
    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client


@dataclass(frozen=True, slots=True)
class DrainOptions:
    """Option group shared by `node drain` and the `drain` step of `what-if`."""

    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="End the remaining allocations at this time, such as 10m or 2026-12-01T09:00:00Z.",
        ),
    ] = None
    start: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Start of the maintenance window. Default: now."),
    ] = None
    duration: Annotated[
        str | None,
        typer.Option(
            "--duration", metavar="DURATION", help="Length of the maintenance window, such as 4h."
        ),
    ] = None
    in_place: Annotated[
        bool,
        typer.Option("--in-place", help="Wait for allocations to end instead of migrating them."),
    ] = False

    def to_request(self, node_id: str, now_ms: int) -> fleet_pb2.DrainRequest:
        """Build the request, counting relative times from `now_ms`. Raises `InvalidRequest`."""

        def to_ms(text: str | None, field: str) -> int:
            return 0 if text is None else arguments.parse_time(text, field=field, now_ms=now_ms)

        return build_drain_request(
            node_id,
            deadline_ms=to_ms(self.deadline, "deadline"),
            start_ms=to_ms(self.start, "start"),
            duration=self.duration,
            in_place=self.in_place,
        )


def format_window(window: fleet_pb2.MaintenanceWindow) -> str:
    return (
        f"{output.format_brief_time(window.start_ms)} to {output.format_brief_time(window.end_ms)}"
    )


async def send_drain(
    client: Client, request: fleet_pb2.DrainRequest, now_ms: int
) -> fleet_pb2.NodeChangeResponse:
    """Send the request, and say on stderr which deadline or windows it has replaced."""
    node = await find_node(client, request.node_id) if await may_view(client) else None
    response = await client.fleet.drain(request)
    replaced = find_replaced(node, request, now_ms)
    if replaced.deadline_ms:
        change = "removed, so the remaining allocations run to completion"
        if request.deadline_ms:
            change = f"replaced by {output.format_brief_time(request.deadline_ms)}"
        old = output.format_brief_time(replaced.deadline_ms)
        output.print_line(f"note: the deadline {old} is {change}", error=True)
    for window in replaced.windows:
        message = f"note: maintenance {window.reservation_id}, {format_window(window)}, is replaced"
        output.print_line(message, error=True)
    return response


def book_maintenance(connection: Connection, node_id: str, options: DrainOptions) -> None:
    """Book a maintenance window, and say how to cancel it."""

    async def call(client: Client) -> tuple[fleet_pb2.NodeChangeResponse, str]:
        now_ms = await cluster_now_ms(client)
        request = options.to_request(node_id, now_ms)
        start_ms = request.start_ms or now_ms
        window = fleet_pb2.MaintenanceWindow(
            start_ms=start_ms, end_ms=start_ms + request.duration_ms
        )
        return await send_drain(client, request, now_ms), format_window(window)

    response, times = connection.call(call)

    def print_text() -> None:
        output.print_line(f"{node_id} has maintenance from {times}", note=f"index {response.index}")
        output.print_line(
            "",
            note=f"`raftalloc reservation cancel {response.reservation_id}` cancels it, "
            "and `raftalloc reservation list` shows any reservation that it puts at risk",
        )

    connection.show(response, print_text)
