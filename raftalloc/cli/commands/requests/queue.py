"""`raftalloc queue`: scheduling settings and pending requests."""

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import queue_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.requests.pending_table import print_pending
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.client.model.queue import build_set_queue_request
from raftalloc.values.settings import QUEUE_BOUNDS, Backfill, Order, Preemption, Reclaim, Reset

if TYPE_CHECKING:
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="List pending requests and configure scheduling.")

PAGE_SIZE: int = 50


@app.command("show")
@read_command
def show_queue(connection: Connection) -> None:
    """Show the queue settings and the number of pending requests."""
    response = connection.call(lambda client: client.queue.get_queue())
    connection.show(response, lambda: _print_settings(response.settings, response.waiting_count))


@dataclass(frozen=True, slots=True)
class QueueOptions:
    """Option group for queue settings. Omitted options keep their current values."""

    order: Annotated[
        Order | None, typer.Option(help="Order in which pending requests are scheduled.")
    ] = None
    ageing: Annotated[
        str,
        typer.Option(
            metavar="DURATION",
            help="Wait per priority class after which a starved request goes first, such as 30m; 0 disables ageing.",
        ),
    ] = ""
    backfill: Annotated[
        Backfill | None,
        typer.Option(
            help="Let later requests start ahead of blocked ones: unless those are overdue (greedy), "
            "unless that delays the first (easy), "
            "unless it delays any within --backfill-depth (conservative), or never (none)."
        ),
    ] = None
    backfill_depth: Annotated[
        int | None,
        typer.Option(
            min=QUEUE_BOUNDS["backfill_depth"].low,
            max=QUEUE_BOUNDS["backfill_depth"].high,
            help="Number of queue buckets (sets of similar requests) that conservative backfill protects.",
        ),
    ] = None
    preemption: Annotated[
        Preemption | None,
        typer.Option(help="Whether pending requests can preempt lower-priority allocations."),
    ] = None
    reclaim: Annotated[
        Reclaim | None,
        typer.Option(
            help="Preempt borrowers to recover lent quota (own), or also to even out borrowing (fair)."
        ),
    ] = None
    grace: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="Time before a preempted allocation is ended, such as 30s."
        ),
    ] = ""
    min_run: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="Minimum run time before an allocation can be preempted."
        ),
    ] = ""
    preemptions_per_hour: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=QUEUE_BOUNDS["preemptions_per_hour"].high,
            help="Maximum allocations preempted per agent type per hour; 0 for no limit.",
        ),
    ] = None
    half_life: Annotated[
        str, typer.Option(metavar="DURATION", help="Half-life of historical usage, such as 7d.")
    ] = ""
    reset: Annotated[
        Reset | None,
        typer.Option(help="Reset historical usage on this schedule instead of decaying it."),
    ] = None
    past_weight: Annotated[
        str,
        typer.Option(
            metavar="X", help="Fair-share weight of historical usage relative to current usage."
        ),
    ] = ""
    lost_timeout: Annotated[
        str,
        typer.Option(
            metavar="DURATION",
            help="End the allocations on a lost node after this time; 0 means never.",
        ),
    ] = ""
    cpu_threshold: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=QUEUE_BOUNDS["cpu_threshold"].high,
            metavar="PERCENT",
            help="Keep non-critical work off nodes whose measured CPU use is above this; 0 for off.",
        ),
    ] = None
    memory_threshold: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=QUEUE_BOUNDS["memory_threshold"].high,
            metavar="PERCENT",
            help="Keep non-critical work off nodes whose measured memory use is above this; 0 for off.",
        ),
    ] = None

    def to_request(self) -> queue_pb2.SetQueueRequest:
        """Build a request with only the options that were passed."""
        request = build_set_queue_request(
            order=self.order or "",
            backfill=self.backfill or "",
            backfill_depth=self.backfill_depth,
            preemption=self.preemption or "",
            preemptions_per_hour=self.preemptions_per_hour,
            reclaim=self.reclaim or "",
            reset=self.reset or "",
            past_weight=self.past_weight or None,
            cpu_threshold=self.cpu_threshold,
            memory_threshold=self.memory_threshold,
        )
        for field, text in (
            ("ageing", self.ageing),
            ("grace", self.grace),
            ("min_run", self.min_run),
            ("lost_timeout", self.lost_timeout),
            ("half_life", self.half_life),
        ):
            if text:
                setattr(request, f"{field}_ms", arguments.parse_duration(text, field=field))
        return request


@app.command("set")
@cluster_command
def set_queue(connection: Connection, options: QueueOptions) -> None:
    """Change the queue settings, keeping those you omit.

    Examples:
      # Serve requests in order of arrival
      raftalloc queue set --order fifo
      # Let higher priorities preempt running work, with two minutes of notice
      raftalloc queue set --preemption lower_priority --grace 2m
      # Take back guaranteed resources from the quotas that borrowed them
      raftalloc queue set --reclaim own
    """
    response = connection.call(lambda client: client.queue.set_queue(options.to_request()))
    connection.show(response, lambda: _print_settings(response.settings))


@app.command("list")
@read_command
def list_queue(
    connection: Connection,
    limit: Annotated[
        int, typer.Option(min=1, max=1000, help="Maximum number of rows.")
    ] = PAGE_SIZE,
    after: Annotated[int, typer.Option(min=0, help="Start after this queue position.")] = 0,
) -> None:
    """List pending requests in scheduling order, and the shortages that they wait for."""
    show_list(connection, queue_pb2.ListQueueRequest(page_size=limit, page_after=after))


@app.command("prioritize")
@cluster_command
def prioritize(
    connection: Connection,
    request_id: Annotated[int, typer.Argument(metavar="REQUEST", min=1, help="Request ID.")],
    priority: Annotated[
        arguments.Priority,
        typer.Argument(
            metavar="PRIORITY",
            case_sensitive=False,
            help="The new priority: low, medium, high or critical.",
        ),
    ],
) -> None:
    """Change the priority of a pending request, which keeps its ID and its age."""
    request = queue_pb2.PrioritizeRequest(request_id=request_id, priority=priority.message)
    response = connection.call(lambda client: client.queue.prioritize(request))
    text = f"request {request_id} has priority {priority}"
    connection.show(response, lambda: output.print_line(text, note=f"index {response.index}"))


def show_list(connection: Connection, request: queue_pb2.ListQueueRequest) -> None:
    """Fetch and print one page of the queue."""
    queue = queue_pb2.GetQueueResponse()
    is_past = bool(request.at_index or request.at_time_ms)

    async def call(client: Client) -> queue_pb2.ListQueueResponse:
        page = await client.queue.list_queue(request)
        if page.rows and not connection.as_json:
            at_index = page.index if is_past else 0
            question = queue_pb2.GetQueueRequest(with_shortages=True, at_index=at_index)
            queue.CopyFrom(await client.queue.get_queue(question))
        return page

    response = connection.call(call)

    def print_text() -> None:
        print_pending(response, request.page_after, is_past_state=is_past)
        _print_shortages(queue, response.index if is_past else 0)

    connection.show(response, print_text)


def _print_shortages(queue: queue_pb2.GetQueueResponse, at_index: int) -> None:
    lines = [each.message for each in queue.shortages]
    if lines and queue.other_waiting_count:
        command = "raftalloc explain REQUEST" + (f" --index {at_index}" if at_index else "")
        lines.append(f"{queue.other_waiting_count:,} more waiting; see `{command}`")
    sys.stdout.flush()
    for line in lines:
        output.print_wrapped(line, error=not sys.stdout.isatty())  # A script may count the rows.


def _print_settings(settings: queue_pb2.QueueSettings, waiting: int | None = None) -> None:
    order = output.enum_name(queue_pb2.QueueSettings.Order.Name(settings.order)).lower()
    output.print_line(f"order {order}" + ("" if waiting is None else f", {waiting} waiting"))
    if settings.ageing_ms:
        output.print_line(
            f"starved requests go first after {output.format_duration(settings.ageing_ms)} per priority class"
        )
    else:
        output.print_line("ageing is off: pending requests may starve")
    _print_history_settings(settings)
    backfill = output.enum_name(queue_pb2.QueueSettings.Backfill.Name(settings.backfill)).lower()
    is_conservative = settings.backfill == queue_pb2.QueueSettings.BACKFILL_CONSERVATIVE
    output.print_line(
        f"backfill {backfill}" + (f", depth {settings.backfill_depth}" if is_conservative else "")
    )
    for kind, percent in (("CPU", settings.cpu_threshold), ("memory", settings.memory_threshold)):
        if percent:
            output.print_line(f"nodes above {percent}% {kind} use accept only critical work")
    if settings.lost_timeout_ms:
        timeout = output.format_duration(settings.lost_timeout_ms)
        output.print_line(f"allocations on a lost node end after {timeout}")
    modes = [text for is_on, text in _preemption_modes(settings) if is_on]
    if not modes:
        output.print_line("preemption is off")
        return
    for text in modes:
        output.print_line(text)
    min_run = (
        f"minimum run time {output.format_duration(settings.min_run_ms)}, "
        if settings.min_run_ms
        else ""
    )
    grace = (
        f"grace period {output.format_duration(settings.grace_ms)}"
        if settings.grace_ms
        else "no grace period"
    )
    output.print_line(
        f"victims: {min_run}{grace}, {_format_preemption_limit(settings)} per agent type per hour"
    )


def _preemption_modes(settings: queue_pb2.QueueSettings) -> tuple[tuple[bool, str], ...]:
    """Return `(enabled, description)` for each form of preemption."""
    kind = queue_pb2.QueueSettings
    reclaims = settings.reclaim in (kind.RECLAIM_OWN, kind.RECLAIM_FAIR)
    return (
        (settings.preemption == kind.PREEMPTION_LOWER_PRIORITY, "lower priorities are preempted"),
        (reclaims, "quotas reclaim lent capacity"),
        (settings.reclaim == kind.RECLAIM_FAIR, "smaller borrowers preempt larger borrowers"),
    )


def _print_history_settings(settings: queue_pb2.QueueSettings) -> None:
    """Print the historical usage settings, if enabled."""
    if settings.half_life_ms:
        decay = f"has a half-life of {output.format_duration(settings.half_life_ms)}"
    elif settings.reset > queue_pb2.QueueSettings.RESET_NONE:
        reset = output.enum_name(queue_pb2.QueueSettings.Reset.Name(settings.reset)).lower()
        decay = f"resets {reset}"
    else:
        return
    weight = settings.past_weight / 1000
    weight_text = f", with fair-share weight {weight:g} relative to current usage" if weight else ""
    output.print_line(f"historical usage {decay}{weight_text}")


def _format_preemption_limit(settings: queue_pb2.QueueSettings) -> str:
    limit = settings.preemptions_per_hour
    return f"at most {limit}" if limit else "unlimited"
