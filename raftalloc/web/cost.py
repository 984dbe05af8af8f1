"""The cost report for a length of time, a month or a range of dates, and its export."""

from datetime import date, timedelta
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model import bill_lines
from raftalloc.client.stubs.billing_days import read_billing_zone
from raftalloc.errors import InvalidRequest
from raftalloc.values.text import csv_cell
from raftalloc.values.times import iso_time
from raftalloc.values.zones import BillingZone, midnight_ms
from raftalloc.web.arguments import parse_message, take_text
from raftalloc.web.encoding import encode_csv
from raftalloc.web.history import resolve_start

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

_AMOUNTS: Final = ("allocated", "reserved", "api", "total", "estimated")


async def read_cost(client: Client, arguments: Arguments) -> analytics_pb2.CostResponse:
    """Return the report. The dates `from` and `to` are inclusive, and in the billing time zone."""
    first = take_text(arguments, "from")
    last = take_text(arguments, "to")
    if "last_ms" in arguments:
        arguments = resolve_start(arguments, "from_ms")
    request = parse_message(arguments, analytics_pb2.CostRequest)
    if first or last:
        zone = await read_billing_zone(client.analytics)
        request.from_ms = _midnight_ms("from", first, zone) if first else 0
        request.until_ms = _midnight_ms("to", last, zone, days_later=1) if last else 0
        if last and request.until_ms <= request.from_ms:
            raise InvalidRequest("to", "is before the first day", "choose a later date")
    return await client.analytics.cost(request)


async def export_cost(client: Client, arguments: Arguments) -> AsyncIterator[bytes]:
    """Yield a CSV file with a row for each group or line. Without a `search`, they add up to the total."""
    search = take_text(arguments, "search").strip().lower()
    by = arguments.get("by") or "team"
    has_lines = bool(arguments.get("lines"))
    report = await read_cost(client, arguments)
    period = report.period
    times = [iso_time(each) for each in (period.from_ms, period.until_ms, period.complete_from_ms)]
    if has_lines:
        header, rows = [*bill_lines.COLUMNS], _list_lines(report, search)
    else:
        header, rows = [by, *_AMOUNTS, "incomplete", "currency"], _list_groups(report, search)
    yield encode_csv([[*header, "from", "to", "complete_from"], *(row + times for row in rows)])


def _list_lines(report: analytics_pb2.CostResponse, search: str) -> list[list[str]]:
    return [
        bill_lines.to_csv_row(line, report.currency)
        for line in report.lines
        if any(
            search in name.lower()
            for name in (line.team, line.agent_type, line.item, line.model, line.gpu_model)
        )
    ]


def _list_groups(report: analytics_pb2.CostResponse, search: str) -> list[list[str]]:
    return [
        [
            csv_cell(group.group),
            *(f"{getattr(group, name):.6f}" for name in _AMOUNTS),
            str(group.incomplete).lower(),
            csv_cell(report.currency),
        ]
        for group in report.groups
        if search in group.group.lower()
    ]


def _midnight_ms(field: str, text: str, zone: BillingZone, days_later: int = 0) -> int:
    try:
        day = date.fromisoformat(text) + timedelta(days_later)
    except ValueError, OverflowError:
        raise InvalidRequest(field, f"{text!r:.40} is not a date", "use YYYY-MM-DD") from None
    return max(midnight_ms(day, zone), 1)
