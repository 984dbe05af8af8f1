"""Build price lists."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.usage import parse_rates
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_keyword
from raftalloc.values.prices import parse_token_price

if TYPE_CHECKING:
    from raftalloc.values.quantities import Amount

TOKEN_DIMENSIONS: Final = ("input_tokens", "output_tokens", "tokens", "requests")


def build_price_list(
    rates: Mapping[str, Amount | Mapping[str, Amount]],
    token_rates: Mapping[str, Mapping[str, Amount]],
    currency: str,
) -> analytics_pb2.PriceList:
    """Convert prices per unit-hour and per million tokens, or raise `InvalidRequest`."""
    return analytics_pb2.PriceList(
        rates=parse_rates(rates),
        token_rates=parse_token_rates(token_rates),
        currency=check_name(currency, field="currency", optional=True),
    )


def parse_token_rates(rates: Mapping[str, Mapping[str, Amount]]) -> list[analytics_pb2.TokenRate]:
    if not (
        isinstance(rates, Mapping) and all(isinstance(each, Mapping) for each in rates.values())
    ):
        raise InvalidRequest(
            "token_rates",
            "must map providers to prices by dimension",
            'such as {"openai": {"input_tokens": 2.5}}',
        )
    return [
        analytics_pb2.TokenRate(
            provider=check_name(provider, field="token_rates"),
            dimension=parse_keyword(dimension, TOKEN_DIMENSIONS, field=f"token_rates.{provider}"),
            micros_per_million=parse_token_price(
                price, field=f"token_rates.{provider}.{dimension}"
            ),
        )
        for provider, prices in rates.items()
        for dimension, price in prices.items()
    ]
