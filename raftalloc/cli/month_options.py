"""The options that select a billing month as the period of a report."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli import arguments
from raftalloc.client.stubs.billing_days import resolve_billing_time
from raftalloc.errors import InvalidRequest
from raftalloc.values.times import is_bare_date

if TYPE_CHECKING:
    from raftalloc.client.client import Client


@dataclass(frozen=True, slots=True)
class MonthOptions:
    """Option group that takes the place of `--since` and `--until`."""

    month: Annotated[
        str,
        typer.Option(metavar="YYYY-MM", help="Report a calendar month: 2026-11, this or last."),
    ] = ""
    timezone: Annotated[
        str,
        typer.Option(
            metavar="ZONE",
            help="Time zone of --month and --by day. Default: that of `price set`, or UTC.",
        ),
    ] = ""

    async def parse_bound(self, client: Client, text: str, *, field: str, now_ms: int) -> int:
        """Parse `--since` or `--until`. A date without a time or zone is a day of the billing zone."""
        if not is_bare_date(text):
            return arguments.parse_past_time(text, field=field, now_ms=now_ms)
        at_ms = await resolve_billing_time(
            client.analytics, text, field=field, zone=self.timezone, now_ms=now_ms
        )
        return arguments.check_past(text, at_ms, field=field, now_ms=now_ms)

    def check(self, *, has_period: bool, has_days: bool = False) -> None:
        """Raise InvalidRequest for an option that would have no effect."""
        if self.month and has_period:
            problem = "cannot be combined with --since or --until"
            raise InvalidRequest("month", problem, "give the period in one way")
        if self.timezone and not (self.month or has_days):
            remedy = "add --month, or name the zone in a time: '2026-11-01 00:00 Europe/Berlin'"
            raise InvalidRequest("timezone", "applies only to a month", remedy)
