"""Read providers' list prices from the data that is bundled with genai-prices, offline."""

from __future__ import annotations

import functools
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple

import genai_prices
from genai_prices import data_snapshot, types

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.llm.billable import NANOS_PER_DOLLAR, Counts, Details
from raftalloc.system import SystemClock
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
_PLAIN_PRICES: Final = (
    ("input_mtok",),
    ("output_mtok",),
    ("cache_read_mtok", "input_mtok"),
    ("cache_write_mtok", "input_mtok"),
    ("cache_write_1h_mtok", "cache_write_mtok", "input_mtok"),
)
"""The prices for each field of `Counts`."""
_UNIT_PRICES: Final = {
    "web_searches": ("web_searches_kcount",),
    "storage_searches": ("storage_searches_kcount",),
    "audio_seconds": ("audio_hours", "input_audio_hours"),
}
# The library refuses to guess how media and cache reads overlap.
_NO_CACHED_MEDIA: Final = {f"cache_{kind}_read_tokens": 0 for kind in ("audio", "image", "video")}
_AUDIO_TOKENS_PER_SECOND: Final = 32
_MINUTE_MS: Final = 60_000
_PROVIDERS: Final = data_snapshot.get_snapshot().providers
_clock: Final = SystemClock()


class ListPrices(NamedTuple):
    """One provider's prices.

    Attributes:
        provider: Its ID in genai-prices.
        by_model: The base price per million, by model and dimension.
    """

    provider: str
    by_model: dict[str, dict[str, str]]


def list_prices(provider_id: str, models: Sequence[str], at_ms: int) -> ListPrices:
    """Return the flat prices on a given day, for `models` or else for every name that the data lists.

    Raises:
        InvalidRequest: The provider is unknown, or one of `models` has no token price.
    """
    provider = data_snapshot.find_provider_by_id(_PROVIDERS, provider_id)
    if provider is None:
        remedy = f"pass --provider with one of: {', '.join(each.id for each in _PROVIDERS)}"
        raise InvalidRequest("provider", f"{SOURCE} does not list {quote(provider_id)}", remedy)
    day = datetime.fromtimestamp(at_ms / 1000, UTC)
    result = ListPrices(provider.id, {})
    listed = (name for each in provider.models for name in (each.id, *_aliases(each.match)))
    for name in dict.fromkeys(models or listed):
        model = provider.find_model(name.lower(), all_providers=_PROVIDERS)
        hourly = [model.get_prices(day.replace(hour=hour)) for hour in range(24)] if model else []
        # The peak rate, so that a budget errs on the safe side.
        if hourly and (prices := max(map(_convert, hourly), key=lambda each: sum(each.values()))):
            result.by_model[name] = {key: f"{price:f}" for key, price in prices.items()}
        elif models:
            problem = f"{SOURCE} has no token price for {quote(name)} at {provider.id}"
            remedy = "borrow a listed model's with NAME=MODEL, or use `raftalloc price set --model`"
            raise InvalidRequest("model", problem, remedy)
    return result


def list_cost(
    provider_id: str, names: Sequence[str], counts: Counts, details: Details, *, with_request: bool
) -> tuple[int, bool] | None:
    """Price a call as the first of `names` that is listed. Return its nanos, and whether that is all."""
    minute = _clock.wall_ms() // _MINUTE_MS
    found = (_find_rates(provider_id, name, details.tier, minute) for name in names if name)
    rates = next(filter(None, found), None)
    if rates is None:
        return None
    nanos = rates.request_nanos if with_request else 0.0
    is_complete = rates.has_tier and not details.has_unpriced_part
    for model, part in details.parts:
        own = _find_rates(provider_id, model, details.tier, minute) if model else rates
        is_complete &= own is not None
        nanos += (own or rates).plain_nanos(part)
        counts = Counts(*(max(0, whole - share) for whole, share in zip(counts, part, strict=True)))
    rest, is_priced = rates.nanos(counts, details.units)
    return round(nanos + rest), is_complete and is_priced


class _Rates:
    """One model's prices at one time. The library takes 0.4 ms a call, so plain tokens bypass it."""

    def __init__(self, prices: types.ModelPrice, *, has_tier: bool) -> None:
        self.has_tier = has_tier
        self.request_nanos = float(_at_length(prices.requests_kcount, 0) * NANOS_PER_DOLLAR / 1000)
        self._prices = prices
        self._listed = {key for key, price in vars(prices).items() if price is not None}
        plain = [_first_price(prices, keys) for keys in _PLAIN_PRICES]
        tiered = (each for each in plain if isinstance(each, types.TieredPrices))
        starts = {tier.start for each in tiered for tier in each.tiers}
        self._by_length = [
            (start, [float(_at_length(each, start + 1) * 1000) for each in plain])
            for start in sorted({-1, *starts}, reverse=True)
        ]

    def plain_nanos(self, counts: Counts) -> float:
        prompt = sum(counts) - counts.output
        prices = next(prices for start, prices in self._by_length if prompt > start)
        return sum(map(float.__mul__, prices, counts))

    def nanos(self, counts: Counts, units: dict[str, float]) -> tuple[float, bool]:
        """Return the cost without any fee per request, and whether every unit has a price."""
        if "output_reasoning_mtok" not in self._listed:
            units = {name: count for name, count in units.items() if "reasoning" not in name}
        is_priced = all(
            self._listed.intersection(keys) for name, keys in _UNIT_PRICES.items() if name in units
        )
        if "input_mtok" not in self._listed and "audio_seconds" not in units and any(counts):
            # The model is priced by something else, which the call has yet to report.
            seconds = counts.input // _AUDIO_TOKENS_PER_SECOND
            units = {**units, "audio_seconds": seconds, "input_audio_seconds": seconds}
            is_priced = not self._listed
        if not units:
            return self.plain_nanos(counts), is_priced
        usage = types.Usage(
            input_tokens=sum(counts) - counts.output,
            output_tokens=counts.output,
            cache_read_tokens=counts.cache_read,
            cache_write_tokens=counts.cache_write + counts.cache_write_1h,
            cache_write_1h_tokens=counts.cache_write_1h,
            **_NO_CACHED_MEDIA | units,
        )
        try:
            dollars = self._prices.calc_price(usage)["total_price"]
        except ValueError:  # The counts contradict each other.
            return self.plain_nanos(counts), False
        return float(dollars * NANOS_PER_DOLLAR) - self.request_nanos, is_priced


@functools.lru_cache(1_024)
def _find_rates(
    provider_id: str, name: str, tier: tuple[str, str] | None, minute: int
) -> _Rates | None:
    provider = data_snapshot.find_provider_by_id(_PROVIDERS, provider_id)
    model = provider.find_model(name, all_providers=_PROVIDERS) if provider else None
    if provider is None or model is None:
        return None
    # A reseller's tiers are not those of the model's maker.
    variants = model.price_variants if any(model is each for each in provider.models) else None
    has_variant = tier is not None and any(tier in each.when.items() for each in variants or ())
    context = dict([tier]) if tier and has_variant else None
    prices = model.get_prices(datetime.fromtimestamp(minute * 60, UTC), context)
    return _Rates(prices, has_tier=has_variant or not tier)


def _first_price(
    prices: types.ModelPrice, keys: Sequence[str]
) -> Decimal | types.TieredPrices | None:
    return next((each for key in keys if (each := getattr(prices, key)) is not None), None)


def _at_length(price: Decimal | types.TieredPrices | None, prompt: int) -> Decimal:
    return types.calc_unit_price(price, 1, prompt, 1)


def _aliases(match: object) -> Iterator[str]:
    if isinstance(match, types.ClauseEquals):
        yield match.equals
    elif isinstance(match, types.ClauseOr):
        for clause in match.or_:
            yield from _aliases(clause)


def _convert(prices: types.ModelPrice) -> dict[str, Decimal]:
    converted = {}
    for dimension, keys in _DIMENSIONS.items():
        if (price := _first_price(prices, keys)) is not None:
            per_million = _at_length(price, 0) * (1000 if dimension == "requests" else 1)
            converted[dimension] = per_million.quantize(_RESOLUTION)
    return converted
