"""Change the cluster's price list."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.prices import Price, to_price_list
from raftalloc.errors import RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.stubs.generated import AnalyticsService, UsageService

ATTEMPTS_MAX: Final = 32
"""An attempt fails only because another change succeeded, so this many simultaneous ones all do."""


async def read_change_time(usage: UsageService) -> int:
    """Return the time from which a change applies: now, and after all usage that is recorded."""
    from raftalloc.runtime.system import SystemClock

    return max(
        (await usage.utilization()).at_ms + 1, SystemClock().wall_ms()
    )  # An idle cluster's clock lags.


async def update_prices(
    service: AnalyticsService, given: analytics_pb2.PriceList, now_ms: int
) -> analytics_pb2.PriceList:
    """Merge prices, and any currency and time zone, into the cluster's list and return it."""
    from raftalloc.client.model.price_edits import merge_prices  # Slow to import.

    added: list[Price] = [*given.rates, *given.token_rates]
    return await edit_prices(
        service,
        lambda stored: merge_prices(stored, added, now_ms),
        given.currency or None,
        given.timezone,
    )


async def edit_prices(
    service: AnalyticsService,
    change: Callable[[list[Price]], list[Price]],
    currency: str | None,
    timezone: str = "",
) -> analytics_pb2.PriceList:
    """Change the cluster's prices. The currency and time zone stay unless given."""

    def rewrite(stored: analytics_pb2.PriceList) -> analytics_pb2.PriceList:
        prices = change([*stored.rates, *stored.token_rates])
        return to_price_list(
            prices, stored.currency if currency is None else currency, timezone or stored.timezone
        )

    return await rewrite_prices(service, rewrite)


async def rewrite_prices(
    service: AnalyticsService, rewrite: Callable[[analytics_pb2.PriceList], analytics_pb2.PriceList]
) -> analytics_pb2.PriceList:
    """Read, change and write the cluster's list. Start again if another change came in between."""
    attempts = 0
    while True:
        stored = await service.get_prices()
        require_known_settings("prices", stored.prices)
        request = analytics_pb2.SetPricesRequest(
            prices=rewrite(_mark_implied_dates(stored)), digest=stored.digest
        )
        if not stored.HasField("implied_dates"):  # An older server would refuse the marks.
            written: list[Price] = [*request.prices.rates, *request.prices.token_rates]
            for price in written:
                price.is_date_implied = False
        try:
            await service.set_prices(request)
        except RaftallocError as error:
            attempts += 1
            is_conflict = isinstance(error, Rejected) and error.code == "PRICES_CHANGED"
            if not is_conflict or attempts == ATTEMPTS_MAX:
                raise
        else:
            return request.prices


def _mark_implied_dates(stored: analytics_pb2.GetPricesResponse) -> analytics_pb2.PriceList:
    for position in stored.implied_dates.rates:
        stored.prices.rates[position].is_date_implied = True
    for position in stored.implied_dates.token_rates:
        stored.prices.token_rates[position].is_date_implied = True
    return stored.prices
