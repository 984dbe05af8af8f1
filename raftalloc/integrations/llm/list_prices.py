"""Read providers' list prices from the data that is bundled with genai-prices, offline."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple

import genai_prices
from genai_prices import data_snapshot, types

from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

CURRENCY: Final = "USD"
SOURCE: Final = f"genai-prices {genai_prices.__version__}"

# The first price that a model has applies: without a cache price, cached tokens are plain input.
_DIMENSIONS: Final = {
    "input_tokens": ("input_mtok",),
    "output_tokens": ("output_mtok",),
    "cache_read_tokens": ("cache_read_mtok", "input_mtok"),
    "cache_write_tokens": ("cache_write_mtok", "input_mtok"),
    "cache_write_1h_tokens": ("cache_write_1h_mtok",),
    "requests": ("requests_kcount",),
}
_RESOLUTION: Final = Decimal("0.000001")


class ListPrices(NamedTuple):
    """One provider's prices.

    Attributes:
        by_model: The price per million, by model and dimension.
        variable: The models whose price also depends on the prompt's length or the time of day.
    """

    by_model: dict[str, dict[str, str]]
    variable: list[str]


def list_prices(provider_id: str, models: Sequence[str], at_ms: int) -> ListPrices:
    """Return the prices on a given day, for `models` or else for every name that the data lists.

    Raises:
        InvalidRequest: The provider is unknown, or one of `models` has no token price.
    """
    providers = data_snapshot.get_snapshot().providers
    provider = data_snapshot.find_provider_by_id(providers, provider_id)
    if provider is None:
        remedy = f"pass --provider with one of: {', '.join(each.id for each in providers)}"
        raise InvalidRequest("provider", f"{SOURCE} does not list {quote(provider_id)}", remedy)
    day = datetime.fromtimestamp(at_ms / 1000, UTC)
    result = ListPrices({}, [])
    listed = (name for each in provider.models for name in (each.id, *_aliases(each.match)))
    for name in dict.fromkeys(models or listed):
        model = provider.find_model(name.lower(), all_providers=providers)
        hourly = [model.get_prices(day.replace(hour=hour)) for hour in range(24)] if model else []
        # The peak rate, so that a budget errs on the safe side.
        if hourly and (prices := max(map(_convert, hourly), key=lambda each: sum(each.values()))):
            result.by_model[name] = {key: f"{price:f}" for key, price in prices.items()}
            tiers = [isinstance(each, types.TieredPrices) for each in vars(hourly[0]).values()]
            if any(tiers) or hourly.count(hourly[0]) < len(hourly):
                result.variable.append(name)
        elif models:
            problem = f"{SOURCE} has no token price for {quote(name)} at {provider.id}"
            raise InvalidRequest("model", problem, "set one with `raftalloc price set --model`")
    return result


def _aliases(match: object) -> Iterator[str]:
    if isinstance(match, types.ClauseEquals):
        yield match.equals
    elif isinstance(match, types.ClauseOr):
        for clause in match.or_:
            yield from _aliases(clause)


def _convert(prices: types.ModelPrice) -> dict[str, Decimal]:
    converted = {}
    for dimension, keys in _DIMENSIONS.items():
        price = next((each for key in keys if (each := getattr(prices, key)) is not None), None)
        if price is not None:
            amount = price.base if isinstance(price, types.TieredPrices) else price
            per_million = amount * (1000 if dimension == "requests" else 1)
            converted[dimension] = per_million.quantize(_RESOLUTION)
    return converted
