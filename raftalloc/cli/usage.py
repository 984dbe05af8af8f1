"""`raftalloc usage`: what is used of the fleet, or of a quota with all that stands below it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperGroup

from raftalloc.api.v1 import quotas_pb2, usage_pb2
from raftalloc.cli import output, quota_budgets, quota_tree
from raftalloc.cli.connection import Connection, connected
from raftalloc.cli.moment import Moment
from raftalloc.cli.usage_report import report
from raftalloc.core.model.quantities import text_of, unit_of
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from rich.table import Table


class UsageGroup(TyperGroup):
    """`usage report` is a verb of its own; whatever else stands there is the name of a quota: `usage of` it."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Put the verb in front where it is left out."""
        verb = args[0] if args else ""
        if verb not in self.commands and verb not in ctx.help_option_names:
            args = ["of", *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    cls=UsageGroup, help="What is used, of the fleet or of a quota: `usage`, `usage QUOTA`."
)
app.command("report")(report)


@app.command("of")
@connected
def usage(
    connection: Connection,
    moment: Moment,
    quota: Annotated[
        str, typer.Argument(metavar="QUOTA", help="A quota; the whole fleet if left out.")
    ] = "",
    agents: Annotated[
        bool, typer.Option("--agents", help="Also what each agent holds of a quota.")
    ] = False,
) -> None:
    """Show what of the fleet is used; or of a quota, with all that stands below it. `of` may be left out."""
    at_index, at_time_ms = moment.resolved(connection)
    if not quota:
        if agents:
            raise InvalidRequest("agents", "are those of a quota", "name one, such as root")
        fleet = usage_pb2.UtilizationRequest(at_index=at_index, at_time_ms=at_time_ms)
        return show_usage(connection, fleet)
    request = quotas_pb2.ListQuotasRequest(
        with_implicit=True,
        at_index=at_index,
        at_time_ms=at_time_ms,
        under=quota,
        with_agents=agents,
        with_entitlements=True,
    )
    return show_quota_usage(connection, request)


def show_quota_usage(connection: Connection, request: quotas_pb2.ListQuotasRequest) -> None:
    """Print the tree from a quota down."""
    answer = connection.ask(lambda client: client.quotas.list_quotas(request))

    def draw() -> None:
        output.console().print(quota_tree.table(answer.quotas, answer.agents))
        quota_budgets.show(answer.quotas)
        if answer.agents_left_out:
            output.say(f"{answer.agents_left_out} more agents hold something")

    connection.show(answer, draw)


def show_usage(connection: Connection, request: usage_pb2.UtilizationRequest) -> None:
    """Print the fleet's figures."""
    answer = connection.ask(lambda client: client.usage.utilization(request))

    def draw() -> None:
        output.console().print(usage_table(answer))
        output.say(summary(answer))

    connection.show(answer, draw)


def usage_table(answer: usage_pb2.UtilizationResponse) -> Table:
    """One kind a row, with a bar."""
    measured = any(kind.measured_capacity for kind in answer.kinds)
    rows = [
        (
            kind.kind,
            bar(kind.used, kind.reserved, kind.capacity),
            f"{100 * kind.used / kind.capacity:.1f} %" if kind.capacity else "-",
            text_of(kind.kind, kind.used),
            text_of(kind.kind, kind.reserved),
            text_of(kind.kind, kind.available),
            text_of(kind.kind, kind.capacity),
            unit_of(kind.kind),
            *((_measured(kind),) if measured else ()),
        )
        for kind in answer.kinds
    ]
    columns = ("KIND", "", "SHARE#", "USED#", "RESERVED#", "AVAILABLE#", "CAPACITY#", "UNIT")
    return output.table("", (*columns, "MEASURED#") if measured else columns, rows)


def _measured(kind: usage_pb2.KindUtilization) -> str:
    """How much is in use, whoever uses it, of the nodes that say so."""
    if not kind.measured_capacity:
        return "-"
    return f"{100 * kind.measured / kind.measured_capacity:.1f} %"


def bar(used: int, reserved: int, capacity: int, width: int = 24) -> str:
    """`████▒▒····`: used, reserved, the rest. Anything above nothing shows."""
    if capacity <= 0:
        return ""
    filled = min(width, -(-used * width // capacity))
    held = min(width - filled, -(-reserved * width // capacity))
    return "█" * filled + "▒" * held + "·" * (width - filled - held)


def summary(answer: usage_pb2.UtilizationResponse) -> str:
    """The counts beside the kinds."""
    return (
        f"{answer.active_allocations} live, {answer.waiting_requests} waiting,"
        f" {answer.nodes_ready} of {answer.nodes_total} nodes ready, {answer.providers_total} providers"
    )
