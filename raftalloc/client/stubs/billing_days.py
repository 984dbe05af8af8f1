"""Read a date without a time or zone as a day of the cluster's billing zone."""

from typing import TYPE_CHECKING

from raftalloc.values.times import is_bare_date, to_epoch_ms

if TYPE_CHECKING:
    from raftalloc.client.stubs.generated import AnalyticsService
    from raftalloc.values.times import Timestamp


async def resolve_billing_time(
    analytics: AnalyticsService,
    value: Timestamp,
    *,
    field: str,
    zone: str = "",
    now_ms: int | None = None,
) -> int:
    """Convert a timestamp to epoch ms. A bare date is a day of `zone`, or else of the billing zone."""
    at_ms = to_epoch_ms(value, field=field, now_ms=now_ms)
    if not is_bare_date(value):
        return at_ms
    from raftalloc.values.zones import day_start_ms  # Slow to import.

    zone = zone or (await analytics.get_prices()).prices.timezone
    return day_start_ms(value, zone, field=field, now_ms=now_ms)
