"""Read a date without a time or zone as a day of the cluster's billing zone."""

from typing import TYPE_CHECKING

from raftalloc.api.v1.analytics_pb2 import GetPricesRequest
from raftalloc.values.times import is_bare_date, to_epoch_ms

if TYPE_CHECKING:
    from raftalloc.client.stubs.generated import AnalyticsService
    from raftalloc.values.times import Timestamp
    from raftalloc.values.zones import BillingZone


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

    return day_start_ms(
        value, zone or await read_billing_zone(analytics), field=field, now_ms=now_ms
    )


async def read_billing_zone(analytics: AnalyticsService) -> BillingZone:
    prices = (await analytics.get_prices(GetPricesRequest(summarize_imports=True))).prices
    earlier = [(each.timezone, each.until_ms) for each in prices.earlier_zones]
    return [*earlier, (prices.timezone, 0)]
