"""Change the cluster's price list."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.prices import Price, merge_prices, to_price_list

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.stubs.generated import AnalyticsService


async def update_prices(
    service: AnalyticsService, given: analytics_pb2.PriceList
) -> analytics_pb2.PriceList:
    """Merge prices, and any currency and time zone, into the cluster's list and return it."""
    added: list[Price] = [*given.rates, *given.token_rates]
    return await edit_prices(
        service, lambda stored: merge_prices(stored, added), given.currency or None, given.timezone
    )


async def edit_prices(
    service: AnalyticsService,
    change: Callable[[list[Price]], list[Price]],
    currency: str | None,
    timezone: str = "",
) -> analytics_pb2.PriceList:
    """Read, change and write the cluster's list. The currency and time zone stay unless given."""
    stored = (await service.get_prices()).prices
    require_known_settings("prices", stored)
    prices = change([*stored.rates, *stored.token_rates])
    changed = to_price_list(
        prices, stored.currency if currency is None else currency, timezone or stored.timezone
    )
    await service.set_prices(analytics_pb2.SetPricesRequest(prices=changed))
    return changed
