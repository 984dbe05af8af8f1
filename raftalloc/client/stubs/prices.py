"""Change the cluster's price list."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.prices import Price, to_price_list
from raftalloc.errors import RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.stubs.generated import AnalyticsService

ATTEMPTS_MAX: Final = 32
"""An attempt fails only because another change succeeded, so this many simultaneous ones all do."""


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
