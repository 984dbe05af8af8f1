"""`raftalloc usage`: usage of the fleet or a quota subtree, and usage and cost reports."""

import csv
import sys
from difflib import get_close_matches
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from typer.core import TyperGroup

from raftalloc.api.v1 import analytics_pb2, quotas_pb2, usage_pb2
from raftalloc.cli import output
from raftalloc.cli.at_option import AtOptions
from raftalloc.cli.charts import format_number
from raftalloc.cli.commands.quota import tables
from raftalloc.cli.connection import Connection, read_command, report_command
from raftalloc.cli.month_options import MonthOptions
from raftalloc.cli.rollup_wait import query_rollups
from raftalloc.client.model import price_tables
from raftalloc.client.model.usage import UsageReport, build_report_request, group_names
from raftalloc.client.stubs.billing_days import read_billing_zone
from raftalloc.config.document import Document
from raftalloc.core.model.quantities import display_unit
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.errors import ConfigError, InvalidRequest, Rejected
from raftalloc.values.groupings import grouped_fields
from raftalloc.values.kinds import check_registered
from raftalloc.values.text import csv_cell, show
from raftalloc.values.zones import month_bounds

if TYPE_CHECKING:
    from collections.abc import Sequence
    from fractions import Fraction

    from raftalloc.api.v1 import ledger_pb2
    from raftalloc.cli.progress import ProgressBar
    from raftalloc.cli.table import Table
    from raftalloc.client.client import Client

DEFAULT_PERIOD: Final = "24h"
_BAR_WIDTH: Final = 24
EMPTY_CELL: Final = "-"
CSV_COLUMNS: Final = (
    "account",
    "kind",
    "node_class",
    "unit_ms",
    "hours",
    "unit",
    "cost",
    "from",
    "to",
    "complete_from",
)
API_COLUMNS: Final = ("provider", "model", "count", "estimated")


class GroupBy(StrEnum):
    """Field by which report rows are grouped."""

    TEAM = "team"
    AGENT_TYPE = "agent_type"
    AGENT = "agent"
    WORKFLOW = "workflow"
    NODE = "node"
    KIND = "kind"
    CAUSE = "cause"
    DAY = "day"


class Billing(StrEnum):
    """Method of combining an allocation's per-resource costs."""

    SUM = "sum"
    MAX = "max"
    MAX_GPU = "max_gpu"


@report_command
def report(
    connection: Connection,
    calendar: MonthOptions,
    by: Annotated[
        list[GroupBy] | None,
        typer.Option(help="Group rows by this field, or by two. Default: team."),
    ] = None,
    since: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Start of the period: a duration ago (24h) or a timestamp (2026-12-01T09:00:00Z).",
        ),
    ] = DEFAULT_PERIOD,
    until: Annotated[
        str, typer.Option(metavar="TIME", help="End of the period, in the same form. Default: now.")
    ] = "",
    level: Annotated[
        int,
        typer.Option(
            min=0, max=32, help="Depth of teams in the quota tree; 1 is the children of root."
        ),
    ] = 1,
    rates: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="TOML or YAML file with a `rates` table of prices per unit-hour, such as cpu = 0.04.",
        ),
    ] = None,
    billing: Annotated[
        Billing,
        typer.Option(
            help="Charge for all node resources (sum), the most expensive one (max), or GPUs plus the most "
            "expensive other one (max_gpu). Provider resources are always charged."
        ),
    ] = Billing.SUM,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV on stdout.")] = False,
) -> None:
    """Report resource usage over a period.

    Accounts for all capacity as used, reserved, idle or out of service. For
    costs, use `raftalloc analyze cost`.
    """
    if as_csv and connection.as_json:
        raise InvalidRequest("csv", "cannot be combined with --json", "pass only one of them")
    fields = by or [GroupBy.TEAM]
    calendar.check(
        has_period=since != DEFAULT_PERIOD or bool(until), has_days=GroupBy.DAY in fields
    )
    prices = _read_resource_rates(rates) if rates is not None else analytics_pb2.PriceList()

    async def read(client: Client, now_ms: int, _: ProgressBar) -> ledger_pb2.ReportResponse:
        request = build_report_request(
            fields,
            await calendar.parse_bound(client, since, field="since", now_ms=now_ms),
            await calendar.parse_bound(client, until, field="until", now_ms=now_ms)
            if until not in ("", "now")
            else None,
            level=level,
            billing=billing.value,
        )
        request.timezone = calendar.timezone or prices.timezone
        if calendar.month:
            zone = request.timezone or await read_billing_zone(client.analytics)
            request.from_ms, end_ms = month_bounds(calendar.month, zone, now_ms)
            request.until_ms = end_ms if end_ms <= now_ms else 0
        await _check_custom_kinds(client, prices, rates)
        request.rates.extend(prices.rates)
        return await client.usage.report(request, timeout=connection.timeout)

    response = query_rollups(connection, read)
    for warning in response.warnings:
        output.print_line(f"warning: {warning}", error=True)
    if as_csv:
        _write_csv(fields, response)
    else:
        connection.show(response, lambda: _print_report(UsageReport.of(fields, response)))


def read_rates(path: Path) -> analytics_pb2.PriceList:
    """Read a rates file. Raise `InvalidRequest`, naming the line and key, if it is invalid."""
    try:
        document = Document.read(path)
    except ConfigError as error:
        raise InvalidRequest("rates", str(error)) from error
    names = {key.lower(): key for key in document.values}
    if not names or names.keys() - set(price_tables.KEYS) or len(names) < len(document.values):
        found = show(", ".join(document.values)) or "nothing"
        problem = (
            f"{path} must contain a [rates] table and only other keys for prices, but has {found}"
        )
        raise InvalidRequest("rates", problem, f"use only {', '.join(price_tables.KEYS)}")
    try:
        prices = price_tables.parse_price_table({key: document.values[names[key]] for key in names})
    except InvalidRequest as error:
        table, *rest = error.field.split(".", 1)
        line = document.find_line((names.get(table, table), *rest))
        raise InvalidRequest(
            error.field, f"{error.problem} ({path}:{line})", error.remedy
        ) from error
    if not (prices.rates or prices.token_rates):
        output.print_line(f"warning: {path} has no prices, so no costs are computed", error=True)
    return prices


def _read_resource_rates(path: Path) -> analytics_pb2.PriceList:
    prices = read_rates(path)
    if prices.token_rates:
        note = "`raftalloc analyze cost` includes API calls"
        output.print_line(
            f"warning: this report does not use the token prices in {path}", note=note, error=True
        )
    if any(each.effective_ms or each.is_ended for each in prices.rates):
        remedy = "store them with `raftalloc price set --rates`, and use `raftalloc analyze cost`"
        raise InvalidRequest("rates", f"this report cannot use the dated prices in {path}", remedy)
    return prices


async def _check_custom_kinds(
    client: Client, prices: analytics_pb2.PriceList, path: Path | None
) -> None:
    """Reject a rate for an unregistered kind here, so that the error names its file."""
    kinds = [rate.kind for rate in prices.rates if is_custom_kind(rate.kind)]
    if not kinds:
        return
    registered = (await client.usage.utilization()).custom_kinds
    try:
        for kind in kinds:
            check_registered(kind, registered, f"rates.{kind}")
    except InvalidRequest as error:
        raise InvalidRequest(error.field, f"{error.problem} ({path})", error.remedy) from error


def _print_report(report: UsageReport) -> None:
    """Print usage by group, account and kind, followed by the costs."""
    fields = [name.upper() for name in grouped_fields(report.by, report.then_by)]
    rows = [
        (
            *_fill_empty(group_names(line, report.then_by)),
            line.account,
            line.kind,
            line.node_class or EMPTY_CELL,
            format_number(float(line.hours)) if output.is_brief() else _format_hours(line.hours),
            line.unit,
            _format_percent(line.hours, None if report.scoped else report.capacity.get(line.kind)),
        )
        for line in report.lines
    ]
    columns = (*fields, "ACCOUNT", "KIND", "CLASS", "HOURS#", "UNIT", "OF CAPACITY#")
    output.print_table(output.table("", columns, rows, ("UNIT", "CLASS", "OF CAPACITY")))
    if report.api_usage:
        calls = [
            (
                *_fill_empty(group_names(each, report.then_by)),
                each.provider,
                each.model or EMPTY_CELL,
                each.dimension,
                f"{each.count:,}",
                f"{each.estimated:,}",
            )
            for each in report.api_usage
        ]
        titles = (*fields, "API", "MODEL", "BILLED", "COUNT#", "ESTIMATED#")
        output.print_table(output.table("", titles, calls, ("ESTIMATED",)))
    if report.costs:
        costs = [
            (*_fill_empty(names), output.format_money(f"{cost:f}"))
            for names, cost in report.costs.items()
        ]
        output.print_table(output.table("", (*fields, "ACCOUNT", "COST#"), costs))
    period = " to ".join(
        f"{bound:%Y-%m-%d %H:%M:%S}Z" if bound else "-" for bound in (report.since, report.until)
    )
    for kind, hours in report.overdrawn.items():
        output.print_line(
            f"{kind}: {_format_hours(hours)} unit-hours were used above a reduced capacity"
        )
    coverage = "All capacity is accounted for."
    if report.complete_from != report.since:
        coverage = f"Complete from {report.complete_from:%Y-%m-%d %H:%M:%S}Z."
    elif report.scoped:
        coverage = "Complete for your quotas and pools."
    output.print_wrapped(f"Period: {period}. {coverage}", note=f"up to index {report.index}")


def _fill_empty(names: Sequence[str]) -> list[str]:
    return [name or EMPTY_CELL for name in names]


def _write_csv(by: Sequence[str], response: ledger_pb2.ReportResponse) -> None:
    """Write the usage rows, then cost rows of kind `cost`, then API rows of account `api`.

    Cost rows repeat the amount in `hours`, where version 0.1 put it. API rows have 0 hours, so that
    sums over the older columns stay the same.
    """
    report = UsageReport.of(by, response)
    bounds = response.from_ms, response.until_ms, response.complete_from_ms or response.from_ms
    period = [output.csv_time(at_ms) for at_ms in bounds]
    writer = csv.writer(sys.stdout, lineterminator="\n")
    groups = ("group", "subgroup") if report.then_by else ("group",)
    writer.writerow((*groups, *CSV_COLUMNS, *API_COLUMNS))
    blanks = [""] * len(API_COLUMNS)
    for line in report.lines:
        writer.writerow(
            (
                *map(csv_cell, group_names(line, report.then_by)),
                line.account,
                line.kind,
                csv_cell(line.node_class),
                line.unit_ms,
                _format_hours(line.hours),
                line.unit,
                "",
                *period,
                *blanks,
            )
        )
    for (*names, account), cost in report.costs.items():
        writer.writerow(
            (
                *map(csv_cell, names),
                account,
                "cost",
                "",
                "",
                f"{cost:f}",
                "",
                f"{cost:f}",
                *period,
                *blanks,
            )
        )
    for each in report.api_usage:
        billed = csv_cell(each.provider), csv_cell(each.model), each.count, each.estimated
        writer.writerow(
            (
                *map(csv_cell, group_names(each, report.then_by)),
                "api",
                each.dimension,
                "",
                0,
                0,
                "",
                "",
                *period,
                *billed,
            )
        )


def _format_hours(hours: Fraction) -> str:
    """Format with up to six decimals, rounding half up."""
    millionths = (2 * hours.numerator * 1_000_000 + hours.denominator) // (2 * hours.denominator)
    return f"{millionths // 1_000_000}.{millionths % 1_000_000:06d}".rstrip("0").rstrip(".")


def _format_percent(part: Fraction, whole: Fraction | None) -> str:
    return f"{float(100 * part / whole):.2f} %" if whole else "-"


class UsageGroup(TyperGroup):
    """Command group whose default subcommand is `of`: `usage QUOTA` means `usage of QUOTA`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert `of` unless the first argument is a subcommand or a help option."""
        first = args[0] if args else ""
        if first not in self.commands and first not in ctx.help_option_names:
            args = ["of", *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    cls=UsageGroup,
    help="Show resource usage, now or over a period.\n\n"
    "Run `raftalloc usage` for the whole fleet, or `raftalloc usage QUOTA` for one quota.",
)
app.command("report")(report)


@app.command("of")
@read_command
def usage(
    connection: Connection,
    moment: AtOptions,
    quota: Annotated[
        str, typer.Argument(metavar="QUOTA", help="Quota name. Default: the whole fleet.")
    ] = "",
    agents: Annotated[
        bool, typer.Option("--agents", help="Also show each agent's usage. Requires QUOTA.")
    ] = False,
) -> None:
    """Show the usage of the fleet, or of a quota and its descendants.

    This is the default subcommand, so `of` can be omitted.
    """
    at_index, at_time_ms = moment.resolve(connection)
    if not quota:
        if agents:
            raise InvalidRequest("agents", "requires a quota", "pass a quota name, such as root")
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
    try:
        return show_quota_usage(connection, request)
    except Rejected as error:
        # A mistyped subcommand arrives here as a quota name.
        if error.code != "UNKNOWN_QUOTA" or not get_close_matches(quota, ["report"], cutoff=0.75):
            raise
        remedy = "Did you mean `usage report`?"
        raise Rejected(
            error.code, error.message, field=error.field, remedy=remedy, numbers=error.numbers
        ) from error


def show_quota_usage(connection: Connection, request: quotas_pb2.ListQuotasRequest) -> None:
    """Fetch and print the usage of a quota subtree."""
    response = connection.call(lambda client: client.quotas.list_quotas(request))

    def print_text() -> None:
        output.print_table(tables.tree_table(response.quotas, response.agents))
        is_past = bool(request.at_index or request.at_time_ms)
        tables.print_budgets(response.quotas, is_past_state=is_past)
        if response.agents_left_out:
            output.print_line(f"{response.agents_left_out} more agents not shown")

    connection.show(response, print_text)


def show_usage(connection: Connection, request: usage_pb2.UtilizationRequest) -> None:
    """Fetch and print fleet utilization."""
    response = connection.call(lambda client: client.usage.utilization(request))

    def print_text() -> None:
        output.print_table(usage_table(response))
        output.print_line(format_summary(response))

    connection.show(response, print_text)


def usage_table(response: usage_pb2.UtilizationResponse, bar_width: int = 0) -> Table:
    """Build a table with one row and utilization bar per resource kind."""
    if not bar_width:
        bar_width = (
            min(_BAR_WIDTH, output.terminal_width() // 8) if output.is_brief() else _BAR_WIDTH
        )
    measured = any(kind.measured_capacity for kind in response.kinds)
    is_closed = any(kind.out_of_service for kind in response.kinds)
    rows = [
        (
            kind.kind,
            usage_bar(kind.used, kind.reserved, kind.capacity, bar_width),
            f"{100 * kind.used / kind.capacity:.1f} %" if kind.capacity else "-",
            output.format_rounded(kind.kind, kind.used),
            output.format_rounded(kind.kind, kind.reserved),
            *((output.format_rounded(kind.kind, kind.out_of_service),) if is_closed else ()),
            output.format_rounded(kind.kind, kind.available),
            output.format_rounded(kind.kind, kind.capacity),
            display_unit(kind.kind),
            *((_format_measured(kind),) if measured else ()),
        )
        for kind in response.kinds
    ]
    taken = ("USED#", "RESERVED#", *(("OUT OF SERVICE#",) if is_closed else ()))
    columns = ("KIND", "", "SHARE#", *taken, "AVAILABLE#", "CAPACITY#", "UNIT")
    is_reserved = any(kind.reserved for kind in response.kinds)
    optional = ("RESERVED", "UNIT") if is_reserved else ("UNIT", "RESERVED")
    return output.table(
        "",
        (*columns, "MEASURED#") if measured else columns,
        rows,
        ("", *optional, "MEASURED", "AVAILABLE", "OUT OF SERVICE"),
    )


def _format_measured(kind: usage_pb2.KindUtilization) -> str:
    """Format the utilization of the nodes that report it, including load outside allocations."""
    if not kind.measured_capacity:
        return "-"
    return f"{100 * kind.measured / kind.measured_capacity:.1f} %"


def usage_bar(used: int, reserved: int, capacity: int, width: int = _BAR_WIDTH) -> str:
    """Draw used, reserved and free capacity as `████▒▒····`, rounding non-zero amounts up."""
    if capacity <= 0:
        return ""
    filled = min(width, -(-used * width // capacity))
    held = min(width - filled, -(-reserved * width // capacity))
    return "█" * filled + "▒" * held + "·" * (width - filled - held)


def format_summary(response: usage_pb2.UtilizationResponse) -> str:
    """Format the allocation, request, node and provider counts."""
    return (
        f"{response.active_allocations} live, {response.waiting_requests} waiting,"
        f" {response.nodes_ready} of {response.nodes_total} nodes ready, {response.providers_total} providers"
    )
