"""`raftalloc usage report`: who had which part of the fleet, for how long, and what it costs."""

from __future__ import annotations

import csv
import sys
import tomllib
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.cli import arguments, output
from raftalloc.cli.connection import Connection, connected, group_now_ms
from raftalloc.client.model.usage import UsageReport, rate_messages, report_message
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from fractions import Fraction

    from raftalloc.api.v1 import ledger_pb2

TIMEOUT_SECONDS: Final = 90.0
"""A reader goes over the log for up to a minute."""
NOBODY: Final = "-"
CSV_COLUMNS: Final = ("group", "account", "kind", "node_class", "unit_ms", "hours", "unit")


class By(StrEnum):
    """What a report tells apart."""

    TEAM = "team"
    AGENT_TYPE = "agent_type"
    AGENT = "agent"
    WORKFLOW = "workflow"
    NODE = "node"
    KIND = "kind"
    CAUSE = "cause"


class Billing(StrEnum):
    """How one allocation is billed."""

    SUM = "sum"
    MAX = "max"
    MAX_GPU = "max_gpu"


@connected
def report(
    connection: Connection,
    by: Annotated[By, typer.Option(help="What is told apart.")] = By.TEAM,
    since: Annotated[
        str, typer.Option(metavar="TIME", help="So long ago, or 2026-12-01T09:00:00Z.")
    ] = "24h",
    until: Annotated[str, typer.Option(metavar="TIME", help="Likewise; now if left out.")] = "",
    level: Annotated[
        int, typer.Option(min=0, max=32, help="Of the quotas called teams; 1: directly below root.")
    ] = 1,
    rates: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="What an hour costs, as TOML (docs/quotas.md)."),
    ] = None,
    billing: Annotated[
        Billing, typer.Option(help="All kinds of an allocation, or its dearest.")
    ] = Billing.SUM,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV on stdout.")] = False,
) -> None:
    """Show who had which part of the fleet, to the last unit: used, reserved, idle, out of service."""
    if as_csv and connection.as_json:
        raise InvalidRequest("csv", "is given beside --json", "give one of them")
    now_ms = connection.ask(group_now_ms)
    request = report_message(
        by.value,
        arguments.past(since, field="since", now_ms=now_ms),
        arguments.past(until, field="until", now_ms=now_ms) if until not in ("", "now") else None,
        level=level,
        billing=billing.value,
    )
    if rates is not None:
        request.rates.extend(read_rates(rates))
    answer = connection.ask(lambda client: client.usage.report(request, timeout=TIMEOUT_SECONDS))
    if as_csv:
        _write_csv(UsageReport.of(by.value, answer))
    else:
        connection.show(answer, lambda: _draw(UsageReport.of(by.value, answer)))


def read_rates(path: Path) -> list[ledger_pb2.Rate]:
    """The rates in a file. Raises InvalidRequest that names the key."""
    try:
        given: dict[str, Any] = tomllib.loads(path.read_text(encoding="utf-8"), parse_float=Decimal)
    except OSError as error:
        problem = f"{path} cannot be read: {error.strerror}"
        raise InvalidRequest("rates", problem, "name a file") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(
            "rates", f"{path} is no TOML: {error}", "see docs/quotas.md"
        ) from error
    if not isinstance(given.get("rates"), dict) or len(given) > 1:
        raise InvalidRequest("rates", f"{path} has no [rates], or more", "write [rates] alone")
    return rate_messages(given["rates"])


def _draw(report: UsageReport) -> None:
    """One line for each group, account and kind, each with its share of the capacity; then the costs."""
    rows = [
        (
            line.group or NOBODY,
            line.account,
            line.kind,
            line.node_class or NOBODY,
            _hours(line.hours),
            line.unit,
            _percent(line.hours, report.capacity[line.kind]),
        )
        for line in report.lines
    ]
    columns = (report.by.upper(), "ACCOUNT", "KIND", "CLASS", "HOURS#", "UNIT", "OF CAPACITY#")
    output.console().print(output.table("", columns, rows))
    if report.costs:
        costs = [
            (group or NOBODY, account, f"{cost:f}")
            for (group, account), cost in report.costs.items()
        ]
        output.console().print(output.table("", (report.by.upper(), "ACCOUNT", "COST#"), costs))
    for kind, hours in report.overdrawn.items():
        output.say(f"{kind}: {_hours(hours)} of this was used beyond a capacity that was lowered")
    output.say("debits equal credits equal capacity x time", note=f"up to index {report.index}")


def _write_csv(report: UsageReport) -> None:
    """A header, the lines, then a line for each cost: kind `cost`, its amount under `hours`."""
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(CSV_COLUMNS)
    for line in report.lines:
        writer.writerow(
            (
                _cell(line.group),
                line.account,
                line.kind,
                _cell(line.node_class),
                line.unit_ms,
                _hours(line.hours),
                line.unit,
            )
        )
    for (group, account), cost in report.costs.items():
        writer.writerow((_cell(group), account, "cost", "", "", f"{cost:f}", ""))


def _cell(text: str) -> str:
    """A name as a spreadsheet may have it: one that begins like a formula is not to become one."""
    return f"'{text}" if text.startswith(("=", "+", "-", "@", "\t")) else text


def _hours(hours: Fraction) -> str:
    """Six decimals, rounded half up."""
    millionths = (2 * hours.numerator * 1_000_000 + hours.denominator) // (2 * hours.denominator)
    return f"{millionths // 1_000_000}.{millionths % 1_000_000:06d}".rstrip("0").rstrip(".")


def _percent(part: Fraction, whole: Fraction) -> str:
    return f"{float(100 * part / whole):.2f} %" if whole else "-"
