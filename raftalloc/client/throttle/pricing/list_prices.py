"""Read providers' list prices from the data that is bundled with genai-prices, offline."""

import functools
import re
import time
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple, assert_never

import genai_prices
from genai_prices import data_snapshot, types

from raftalloc.client.throttle.pricing.billable import (
    IMAGE_STAND_IN,
    IMAGES,
    NANOS_PER_DOLLAR,
    STORAGE_SEARCHES,
    WEB_SEARCHES,
    Counts,
    Details,
    Endpoint,
)
from raftalloc.core.model.accounting.model_names import to_model_id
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
_PLAIN_PRICES: Final = (
    ("input_mtok",),
    ("output_mtok",),
    ("cache_read_mtok", "input_mtok"),
    ("cache_write_mtok", "input_mtok"),
    ("cache_write_1h_mtok", "cache_write_mtok", "input_mtok"),
)
"""The prices for each field of `Counts`."""
_FEES: Final = {WEB_SEARCHES: "web_searches_kcount", STORAGE_SEARCHES: "storage_searches_kcount"}
_AUDIO_PRICES: Final = ("audio_hours", "input_audio_hours")
_MEDIA: Final = ("audio", "image", "video")
_SHARE_PRICES: Final = {
    "output_reasoning_tokens": "output_reasoning_mtok",
    **{f"input_{kind}_tokens": f"input_{kind}_mtok" for kind in _MEDIA},
    **{f"cache_{kind}_read_tokens": f"input_{kind}_mtok" for kind in _MEDIA},
}
"""Without the price beside it, each of these units costs the same as plain tokens."""
# Google bills these models by the grounded prompt, and later ones by the query.
_ONE_SEARCH_MODELS: Final = ("gemini-1", "gemini-2")
# The library refuses to guess how media and cache reads overlap.
_NO_CACHED_MEDIA: Final = {f"cache_{kind}_read_tokens": 0 for kind in _MEDIA}
_AUDIO_TOKENS_PER_SECOND: Final = 32
_DECISION_LISTS: Final = {"openai": "openai-decisions"}
_NO_KINDS: Final[frozenset[str]] = frozenset()
_PROVIDERS: Final = data_snapshot.get_snapshot().providers


class ListPrices(NamedTuple):
    """One provider's prices.

    Attributes:
        provider: Its ID in genai-prices.
        by_model: The base price per million, by model and dimension.
        patterns: For each listed model's ID, the regular expression that its names match.
    """

    provider: str
    by_model: dict[str, dict[str, str]]
    patterns: dict[str, str]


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
    result = ListPrices(provider.id, {}, {})
    listed = (name for each in provider.models for name in (each.id, *_aliases(each.match)))
    for name in dict.fromkeys(models or listed):
        model = _find_model(provider, name)
        hourly = [model.get_prices(day.replace(hour=hour)) for hour in range(24)] if model else []
        # The peak rate, so that a budget errs on the safe side.
        if hourly and (prices := max(map(_convert, hourly), key=lambda each: sum(each.values()))):
            result.by_model[name] = {key: f"{price:f}" for key, price in prices.items()}
            assert model is not None
            result.patterns[model.id] = _find_pattern(provider, model)
        elif models:
            problem = f"{SOURCE} has no token price for {quote(name)} at {provider.id}"
            remedy = "borrow a listed model's with NAME=MODEL, or use `raftalloc price set --model`"
            raise InvalidRequest("model", problem, remedy)
    if not models:  # A fine-tuned model, for one, has no name of its own and so no flat price.
        result.patterns.update({each.id: _find_pattern(provider, each) for each in provider.models})
    return result


def list_cost(
    provider_id: str,
    names: Sequence[str],
    counts: Counts,
    details: Details,
    *,
    with_request: bool,
    without: frozenset[str] = _NO_KINDS,
) -> tuple[int, bool] | None:
    """Price a call as the first of `names` that is listed. Return its nanos, and whether that is all.

    The model's tokens in the fields `without` cost nothing, but count toward the length of the prompt.
    """
    minute = _minute()
    found = (_find_rates(provider_id, name, details.tier, minute) for name in names if name)
    rates = next(filter(None, found), None)
    if rates is None:
        return None
    if details.endpoint is Endpoint.DECISIONS and (other := _DECISION_LISTS.get(provider_id)):
        rates = _find_rates(other, rates.model_id, details.tier, minute) or rates
    nanos = rates.request_nanos * details.requests if with_request else 0.0
    is_complete = rates.has_tier and not details.has_unpriced_part
    for part in details.parts:
        own = _find_rates(provider_id, part.model, details.tier, minute) if part.model else rates
        is_complete &= own is not None
        if own is None and part.stand_in:
            own = _find_rates(provider_id, part.stand_in, details.tier, minute)
        left_out = _NO_KINDS if part.model else without
        cost, is_priced = (own or rates).nanos(part.counts, part.units, left_out)
        nanos += cost
        is_complete &= is_priced
        counts = counts.less(part.counts)
    units = details.units
    if details.unseen_tokens is not None:
        nanos += rates.premium_nanos(counts, details.unseen_tokens, without)
    elif details.endpoint is Endpoint.IMAGES and not details.usage.get("output_tokens_details"):
        units = {**units, "output_image_tokens": counts.output}
    rest, is_priced = rates.nanos(counts, units, without, details.requests)
    for unit in _FEES:
        if count := details.units.get(unit):
            fee = rates.fee_nanos(unit)
            is_complete &= fee is not None
            if fee is None:
                fee = _highest_fee_nanos(provider_id, unit, minute)
            nanos += fee * (1 if unit == WEB_SEARCHES and rates.bills_one_search else count)
    return round(nanos + rest), is_complete and is_priced


def lists_fee(provider_id: str, unit: str) -> bool:
    """Check whether any of a provider's models has a price for a hosted tool's unit."""
    minute = _minute()
    if unit == IMAGES:
        return _find_rates(provider_id, IMAGE_STAND_IN, None, minute) is not None
    return unit in _FEES and _highest_fee_nanos(provider_id, unit, minute) > 0


class _Rates:
    """One model's prices at one time. The library takes 0.4 ms a call, so plain tokens bypass it."""

    def __init__(self, model_id: str, prices: types.ModelPrice, *, has_tier: bool) -> None:
        self.model_id = model_id
        self.has_tier = has_tier
        self.bills_one_search = model_id.startswith(_ONE_SEARCH_MODELS)
        self.request_nanos = _nanos_each(prices.requests_kcount)
        self._prices = prices
        self._listed = {key for key, price in vars(prices).items() if price is not None}
        self._ignored_units = {
            *_FEES,
            *(unit for unit, key in _SHARE_PRICES.items() if key not in self._listed),
        }
        plain = [_first_price(prices, keys) for keys in _PLAIN_PRICES]
        tiered = (each for each in plain if isinstance(each, types.TieredPrices))
        starts = {tier.start for each in tiered for tier in each.tiers}
        self._by_length = [
            (start, [float(_at_length(each, start + 1) * 1000) for each in plain])
            for start in sorted({-1, *starts}, reverse=True)
        ]
        self._input_premium = _media_premium(prices, "input")
        self._output_premium = _media_premium(prices, "output")
        # OpenAI writes to its cache unasked. Anthropic does not, and has a second lifetime.
        self._writes_unasked = "cache_write_1h_mtok" not in self._listed

    def fee_nanos(self, unit: str) -> float | None:
        price = getattr(self._prices, _FEES[unit])
        return None if price is None else _nanos_each(price)

    def plain_nanos(self, counts: Counts, prompt: int) -> float:
        prices = next(prices for start, prices in self._by_length if prompt > start)
        return sum(map(float.__mul__, prices, counts))

    def premium_nanos(self, counts: Counts, unseen: int, without: frozenset[str]) -> float:
        """Return the most that media and the cache can add to the plain cost."""
        prompt = counts.prompt
        cases = [counts, Counts(prompt, counts.output)]
        if self._writes_unasked:
            cases.append(Counts(0, counts.output, cache_write=prompt))
        costs = [self.plain_nanos(each, prompt) for each in cases]
        media = Counts(unseen, counts.output)
        if without:
            media = media.less(media.only(without))
        premium = media.input * self._input_premium + media.output * self._output_premium
        return max(costs) - costs[0] + premium

    def nanos(
        self, counts: Counts, units: dict[str, float], without: frozenset[str], requests: int = 1
    ) -> tuple[float, bool]:
        """Return the cost without fees for requests and tools, and whether every unit has a price."""
        prompt = counts.prompt // requests
        if without:
            counts = counts.less(counts.only(without))
            units = _drop_units(units, without)
        if units:
            units = {
                name: count for name, count in units.items() if name not in self._ignored_units
            }
        is_priced = "audio_seconds" not in units or not self._listed.isdisjoint(_AUDIO_PRICES)
        if "input_mtok" not in self._listed and "audio_seconds" not in units and any(counts):
            # The model is priced by something else, which the call has yet to report.
            seconds = counts.input // _AUDIO_TOKENS_PER_SECOND
            units = {**units, "audio_seconds": seconds, "input_audio_seconds": seconds}
            is_priced = not self._listed
        if not units:
            return self.plain_nanos(counts, prompt), is_priced
        usage = types.Usage(
            input_tokens=counts.prompt,
            output_tokens=counts.output,
            cache_read_tokens=counts.cache_read,
            cache_write_tokens=counts.cache_write + counts.cache_write_1h,
            cache_write_1h_tokens=counts.cache_write_1h,
            **_NO_CACHED_MEDIA | units,
        )
        prices = self._prices
        if prompt != counts.prompt:  # The library would take the length from the counts.
            at_length = {key: _at_length(getattr(prices, key), prompt) for key in self._listed}
            prices = types.ModelPrice(**at_length)
        try:
            dollars = prices.calc_price(usage)["total_price"]
        except ValueError:  # The counts contradict each other.
            return self.plain_nanos(counts, prompt), False
        return float(dollars * NANOS_PER_DOLLAR) - self.request_nanos, is_priced


def _drop_units(units: dict[str, float], kinds: frozenset[str]) -> dict[str, float]:
    """Remove the shares of these kinds of token. A medium's input includes its cache reads."""
    has_output = "output" not in kinds
    kept = {name: count for name, count in units.items() if has_output or "output_" not in name}
    for medium in _MEDIA:
        whole, read = f"input_{medium}_tokens", f"cache_{medium}_read_tokens"
        cached = kept.get(read, 0)
        fresh = 0 if "input" in kinds else max(0, kept.get(whole, 0) - cached)
        kept[read] = 0 if "cache_read" in kinds else cached
        kept[whole] = fresh + kept[read]
    return {name: count for name, count in kept.items() if count}


def _minute() -> int:
    return int(time.time()) // 60  # noqa: TID251 - the client has no Clock


def _find_model(provider: types.Provider, name: str) -> types.ModelInfo | None:
    return provider.find_model(to_model_id(name), all_providers=_PROVIDERS)


@functools.lru_cache(1_024)
def _find_rates(
    provider_id: str, name: str, tier: tuple[str, str] | None, minute: int
) -> _Rates | None:
    provider = data_snapshot.find_provider_by_id(_PROVIDERS, provider_id)
    model = _find_model(provider, name) if provider else None
    if provider is None or model is None:
        return None
    # A reseller's tiers are not those of the model's maker.
    variants = model.price_variants if any(model is each for each in provider.models) else None
    has_variant = tier is not None and any(tier in each.when.items() for each in variants or ())
    context = dict([tier]) if tier and has_variant else None
    prices = model.get_prices(datetime.fromtimestamp(minute * 60, UTC), context)
    return _Rates(model.id, prices, has_tier=has_variant or not tier)


@functools.lru_cache(64)
def _highest_fee_nanos(provider_id: str, unit: str, minute: int) -> float:
    """Return the provider's highest fee for a unit, which stands in for a model without its own."""
    provider = data_snapshot.find_provider_by_id(_PROVIDERS, provider_id)
    if provider is None:
        return 0
    sources = {provider.id, *(provider.fallback_model_providers or ())}
    now = datetime.fromtimestamp(minute * 60, UTC)
    models = (model for each in _PROVIDERS if each.id in sources for model in each.models)
    fees = (getattr(model.get_prices(now), _FEES[unit]) for model in models)
    return max(map(_nanos_each, filter(None, fees)), default=0)


def _media_premium(prices: types.ModelPrice, side: str) -> float:
    """Return the nanos by which the most expensive input or output token exceeds one of text."""
    text = _at_length(getattr(prices, f"{side}_mtok"), 0)
    media = (_at_length(getattr(prices, f"{side}_{kind}_mtok"), 0) for kind in _MEDIA)
    return float((max(text, *media) - text) * 1000)


def _nanos_each(per_thousand: Decimal | types.TieredPrices | None) -> float:
    return float(_at_length(per_thousand, 0) * NANOS_PER_DOLLAR / 1000)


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


def _find_pattern(provider: types.Provider, model: types.ModelInfo) -> str:
    """Return the pattern of a model's names. A reseller also accepts those of the model's maker."""
    makers = (each for each in _PROVIDERS if each.id in (provider.fallback_model_providers or ()))
    same = (each for maker in makers for each in maker.models if each.id == model.id)
    return "|".join(dict.fromkeys(_to_pattern(each.match) for each in (model, *same)))


def _to_pattern(match: types.MatchLogic) -> str:
    """Return a regular expression that is found in exactly the lower-case names that a clause matches."""
    match match:
        case types.ClauseEquals():
            return f"^{re.escape(match.equals.lower())}$"
        case types.ClauseStartsWith():
            return f"^{re.escape(match.starts_with.lower())}"
        case types.ClauseEndsWith():
            return f"{re.escape(match.ends_with.lower())}$"
        case types.ClauseContains():
            return re.escape(match.contains.lower())
        case types.ClauseRegex():
            return f"(?:{match.regex})"
        case types.ClauseOr():
            return "|".join(map(_to_pattern, match.or_))
        case types.ClauseAnd():
            return "^" + "".join(f"(?=.*(?:{_to_pattern(each)}))" for each in match.and_)
        case _:
            assert_never(match)


def _convert(prices: types.ModelPrice) -> dict[str, Decimal]:
    converted = {}
    for dimension, keys in _DIMENSIONS.items():
        if (price := _first_price(prices, keys)) is not None:
            per_million = _at_length(price, 0) * (1000 if dimension == "requests" else 1)
            converted[dimension] = per_million.quantize(_RESOLUTION)
    return converted
