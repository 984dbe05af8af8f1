"""`raftalloc top`: a live dashboard of the cluster, fleet and queue."""

import asyncio
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Group
from rich.live import Live
from rich.text import Text

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, usage_pb2
from raftalloc.cli import output
from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.commands.accounting.usage import format_summary, usage_table
from raftalloc.cli.commands.cluster.status import (
    STATUS_TIMEOUT_SECONDS,
    Statuses,
    assess_health,
    fetch_statuses,
    replicas_table,
)
from raftalloc.cli.commands.quota.main import quota_table
from raftalloc.cli.commands.requests.allocation import State
from raftalloc.cli.commands.requests.tables import allocation_table
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.screen import fit_sections, fit_table, on_quit_key
from raftalloc.errors import RaftallocError, Unavailable

if TYPE_CHECKING:
    from rich.console import RenderableType

    from raftalloc.client.client import Client

WAITING_ROWS = 10
QUOTA_ROWS = 10
BAR_WIDTH_MAX = 24


@dataclass(frozen=True, slots=True)
class View:
    """Data for one refresh. If a query fails, only `statuses` and `problem` are set."""

    statuses: Statuses
    usage: usage_pb2.UtilizationResponse | None = None
    waiting: allocator_pb2.ListResponse | None = None
    quotas: quotas_pb2.ListQuotasResponse | None = None
    problem: str = ""

    def grants(self) -> int:
        """Return the total number of grants since the cluster was created."""
        responses = [
            each for each in self.statuses.values() if not isinstance(each, RaftallocError)
        ]
        return max((response.grants_total for response in responses), default=0)


@cluster_command
def top(
    connection: Connection,
    interval: Annotated[
        float,
        typer.Option(
            "--interval",
            "-i",
            parser=seconds_parser(0.2),
            metavar="DURATION",
            help="Refresh interval.",
        ),
    ] = 1.0,
    once: Annotated[bool, typer.Option("--once", help="Print once and exit.")] = False,
) -> None:
    """Show a live view of replicas, resources, the queue and quotas.

    Press q or Ctrl-C to quit. With --json, prints one line per refresh.
    """
    if once or connection.as_json:
        connection.call(lambda client: _print_views(client, connection, interval, once=once))
    else:
        connection.call(lambda client: _run_dashboard(client, interval))


async def _print_views(
    client: Client, connection: Connection, interval: float, *, once: bool
) -> None:
    while True:
        view = await _fetch_view(client)
        if connection.as_json:
            output.show_json(_to_json(view), line=True)
        else:
            screen = output.console()
            screen.print(render(view, 0.0, screen.width))
        if once and view.problem:
            raise Unavailable(view.problem)
        if once:
            return
        await asyncio.sleep(interval)


async def _run_dashboard(client: Client, interval: float) -> None:
    refresh = asyncio.create_task(_refresh_forever(client, interval))
    try:
        with on_quit_key(refresh.cancel):
            await asyncio.wait([refresh])
    finally:
        refresh.cancel()
    if not refresh.cancelled():
        refresh.result()


async def _refresh_forever(client: Client, interval: float) -> None:
    loop = asyncio.get_running_loop()
    view = await _fetch_view(client)
    fetched_at = loop.time()
    screen = output.console()
    with Live(
        render(view, 0.0, *screen.size),
        console=screen,
        screen=screen.is_terminal,
        auto_refresh=False,
    ) as live:
        while True:
            await asyncio.sleep(interval)
            previous_grants = view.grants()
            previous_at = fetched_at
            view = await _fetch_view(client)
            fetched_at = loop.time()
            rate = (view.grants() - previous_grants) / (fetched_at - previous_at)
            live.update(render(view, max(rate, 0.0), *screen.size), refresh=True)


async def _fetch_view(client: Client) -> View:
    """Fetch the statuses, then usage, pending requests and quotas concurrently."""
    statuses = await fetch_statuses(client)
    all_quotas = quotas_pb2.ListQuotasRequest(with_implicit=True)
    waiting = allocator_pb2.ListRequest(state=State.WAITING.message, page_size=WAITING_ROWS)
    try:
        usage, pending, quotas = await asyncio.gather(
            client.usage.utilization(stale=True, timeout=STATUS_TIMEOUT_SECONDS),
            client.allocator.list(waiting, stale=True, timeout=STATUS_TIMEOUT_SECONDS),
            client.quotas.list_quotas(all_quotas, stale=True, timeout=STATUS_TIMEOUT_SECONDS),
        )
    except RaftallocError as error:
        return View(statuses, problem=str(error))
    return View(statuses, usage, pending, quotas)


def _to_json(view: View) -> dict[str, output.JsonValue]:
    cluster_health = assess_health(view.statuses)
    return {
        "leader": cluster_health.leader,
        "replicas_up": cluster_health.up,
        "replicas_total": cluster_health.total,
        "problem": view.problem,
        "usage": output.message_to_json(view.usage) if view.usage else None,
        "waiting": output.message_to_json(view.waiting) if view.waiting else None,
        "quotas": output.message_to_json(view.quotas) if view.quotas else None,
    }


def render(
    view: View, grants_per_s: float, width: int, height: int = sys.maxsize
) -> RenderableType:
    """Lay out a view for a window, with one line per row."""
    cluster_health = assess_health(view.statuses)
    leader = f"leader {cluster_health.leader}" if cluster_health.leader else "NO LEADER"
    head = f"{leader}, {cluster_health.up} of {cluster_health.total} replicas up, {grants_per_s:.0f} grants/s"
    heading = [Text(head, style="bold")]
    overview = [
        heading,
        fit_table(replicas_table(view.statuses), width, ("SNAPSHOT", "TERM", "UP")),
    ]
    if view.problem:
        heading.append(Text(view.problem, style="red"))
    if view.usage is not None:
        heading.append(Text(format_summary(view.usage)))
        usage = usage_table(view.usage, bar_width=min(BAR_WIDTH_MAX, width // 8))
        overview.append(fit_table(usage, width, ("AVAILABLE", "RESERVED", "", "UNIT")))
    details = []
    if view.waiting is not None and view.waiting.allocations:
        pending = allocation_table(view.waiting.allocations)
        title = Text("Pending requests, oldest first", style="bold")
        optional = ("TOKEN", "STATE", "UNTIL", "ENDS", "WHERE", "WORKFLOW")
        details.append([title, *fit_table(pending, width, optional)])
    quotas = view.quotas.quotas if view.quotas is not None else ()
    if busy := [quota for quota in quotas if quota.allocations_count]:
        details.append(fit_table(quota_table(busy[:QUOTA_ROWS]), width, ("WEIGHT", "PARENT")))
    lines = fit_sections(overview, details, height)
    for line in lines:
        line.truncate(width, overflow="ellipsis")
    return Group(*lines)
