"""Build price lists."""

from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Final

from raftalloc.api.v1 import analytics_pb2, ledger_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.rate_limits import BILLED_DIMENSIONS
from raftalloc.client.model.usage import parse_rates
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_keyword
from raftalloc.values.numbers import parse_percentage
from raftalloc.values.prices import parse_token_price
from raftalloc.values.quantities import Amount
from raftalloc.values.text import quote, tidy

Price = ledger_pb2.Rate | analytics_pb2.TokenRate
TokenRates = Mapping[str, Mapping[str, Amount | Mapping[str, Amount]]]
"""Prices per million by provider, then optionally by model, then by dimension."""
LIST: Final = "list"
"""The `TokenRate.dimension` that names the source of a provider's list prices."""
DISCOUNT: Final = "discount"
"""The `TokenRate.dimension` of a discount on those."""
ENDED: Final = "ended"
"""In a file, stands in place of a price from the date on which it ends. It is also the source of an ended import."""
FROM: Final = " from "
"""Joins an imported price and its source, as in `2.5 from openai`."""


def build_price_list(
    rates: Mapping[str, Amount | Mapping[str, Amount]],
    token_rates: TokenRates,
    currency: str,
    effective_ms: int = 0,
    timezone: str = "",
    discounts: Mapping[str, Amount] | None = None,
) -> analytics_pb2.PriceList:
    """Convert prices per unit-hour and per million tokens, or raise `InvalidRequest`."""
    prices: list[Price] = [
        *parse_rates(rates),
        *parse_token_rates(token_rates),
        *parse_discounts(discounts or {}),
    ]
    for price in prices:
        price.effective_ms = effective_ms
    return to_price_list(prices, check_name(currency, field="currency", optional=True), timezone)


def to_price_list(
    prices: Iterable[Price], currency: str, timezone: str | None
) -> analytics_pb2.PriceList:
    from raftalloc.values.zones import parse_zone  # Slow to import.

    zone = check_name(timezone, field="timezone", optional=True)
    ordered = list(prices)
    return analytics_pb2.PriceList(
        rates=[each for each in ordered if isinstance(each, ledger_pb2.Rate)],
        token_rates=[each for each in ordered if isinstance(each, analytics_pb2.TokenRate)],
        currency=currency,
        timezone=zone and parse_zone(zone),
    )


def all_prices(prices: analytics_pb2.PriceList) -> list[Price]:
    return [*prices.rates, *prices.token_rates]


def to_price_patch(prices: analytics_pb2.PriceList) -> analytics_pb2.PricePatch:
    """Return the patch that sets these prices, and the currency and time zone if they are given."""
    return analytics_pb2.PricePatch(
        rates=prices.rates,
        token_rates=prices.token_rates,
        currency=prices.currency or None,
        timezone=prices.timezone or None,
    )


def add_deletion(patch: analytics_pb2.PricePatch, price: Price, effective_ms: int) -> None:
    """Let a patch end a name's price at a date, or with 0 now."""
    deleted: Any = (
        patch.deleted_rates if isinstance(price, ledger_pb2.Rate) else patch.deleted_token_rates
    )
    deleted.append(price)
    deleted[-1].effective_ms = effective_ms


def price_amount(price: Price) -> Decimal:
    """Return a price in currency units, per unit-hour or per million."""
    if isinstance(price, ledger_pb2.Rate):
        return Decimal(price.micros_per_hour * 10**6 + price.picos_per_hour) / 10**12
    return Decimal(price.micros_per_million) / 10**6


def price_key(price: Price) -> tuple[str, ...]:
    """Identify the thing that is priced. It has at most one price for each effective time."""
    if isinstance(price, ledger_pb2.Rate):
        return price.kind, price.node_class.casefold()
    return price.provider, price.model, price.dimension


def parse_token_rates(rates: TokenRates) -> list[analytics_pb2.TokenRate]:
    if not (
        isinstance(rates, Mapping) and all(isinstance(each, Mapping) for each in rates.values())
    ):
        raise InvalidRequest(
            "token_rates",
            "must map providers to prices by dimension",
            'such as {"openai": {"input_tokens": 2.5}}',
        )
    return [
        rate for provider, prices in rates.items() for rate in _parse_table(provider, "", prices)
    ]


def parse_discounts(discounts: Mapping[str, Amount]) -> list[analytics_pb2.TokenRate]:
    """Convert percentages such as "15%" by provider, or raise `InvalidRequest`."""
    example = 'such as {"openai": "15%"}'
    if not isinstance(discounts, Mapping):
        raise InvalidRequest("discounts", "must map providers to percentages", example)
    rates = []
    for provider, amount in discounts.items():
        rate = analytics_pb2.TokenRate(
            provider=check_name(provider, field="discounts"), dimension=DISCOUNT
        )
        field = f"discounts.{provider}"
        text = tidy(str(amount))
        if text == ENDED:
            rate.is_ended = True
        elif text.endswith("%") or text == "0":
            rate.micros_per_million = 1_000 * parse_percentage(text, field=field)
        else:  # 0.15 could mean 15%, or less than 1%.
            raise InvalidRequest(
                field, f"{quote(amount)} is not a percentage", "write it as in 15% or 12.5%"
            )
        rates.append(rate)
    return rates


def _parse_table(
    provider: str, model: str, prices: Mapping[str, object]
) -> Iterator[analytics_pb2.TokenRate]:
    field = f"token_rates.{provider}" + (f".{model}" if model else "")
    for key, price in prices.items():
        if isinstance(price, Mapping) and not model:
            yield from _parse_table(provider, check_name(key, field=field), price)
        elif isinstance(price, Mapping):
            remedy = 'put a model name that has a dot in quotes, such as "gpt-4.1"'
            raise InvalidRequest(f"{field}.{key}", "is a table, not a price", remedy)
        elif key == LIST:
            yield analytics_pb2.TokenRate(
                model=model,
                provider=check_name(provider, field="token_rates"),
                dimension=LIST,
                source=check_name(str(price), field=f"{field}.{key}"),
                is_ended=price == ENDED,
            )
        else:
            amount, _, source = price.partition(FROM) if isinstance(price, str) else (price, "", "")
            yield analytics_pb2.TokenRate(
                source=source,
                provider=check_name(provider, field="token_rates"),
                model=model,
                dimension=parse_keyword(key, BILLED_DIMENSIONS, field=field),
                micros_per_million=0
                if amount == ENDED
                else parse_token_price(amount, field=f"{field}.{key}"),
                is_ended=amount == ENDED,
            )
