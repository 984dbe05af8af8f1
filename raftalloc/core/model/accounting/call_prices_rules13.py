"""Price API calls as rules 13 did: any own price takes a model off its list.

Old logs replay with this, and the bills of the time before rules 14 keep it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.accounting.billing import (
    BILLED_DIMENSIONS,
    CACHE_DIMENSIONS,
    CACHE_WRITE,
    CACHE_WRITE_1H,
    COST_NANOS,
    COSTED,
    INPUT,
    OUTPUT,
    TOKEN_DIMENSIONS,
)
from raftalloc.core.model.accounting.call_prices import PICOS_PER_NANO, CallPrices, ModelPrices
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, NAMES, PricesSet, TokenPrice
from raftalloc.core.model.accounting.price_history import in_force
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.throttling.throttle import REQUESTS

_COVERED_BY: Final = dict.fromkeys(TOKEN_DIMENSIONS, (TOKENS,)) | {
    CACHE_WRITE_1H: (CACHE_WRITE, TOKENS)
}
_CARRIED_COST: Final = {**dict.fromkeys(COSTED, 0), COST_NANOS: PICOS_PER_NANO}


class Rules13CallPrices(CallPrices):
    """The prices of a time under rules 13 or earlier.

    A correction that was made under later rules takes no model off its list.
    """

    def __init__(self, prices: PricesSet, at_ms: int, *, has_list_currency: bool) -> None:
        started = [each for each in prices.token_prices if each.effective_ms <= at_ms]
        released = [each for each in started if not each.corrected_until_ms]
        self._released = _Table(released, has_list_currency=has_list_currency)
        self._corrected_providers = {
            each.provider: None for each in started if each.corrected_until_ms
        }
        corrected = (each for each in started if each.provider in self._corrected_providers)
        current = in_force(corrected, at_ms).values()
        self._off_list = _Table(
            # An import does not replace an own price.
            (replace(each, effective_ms=-1) if each.source else each for each in current),
            has_list_currency=has_list_currency,
        )
        # A listed model's older own prices had been replaced by an import.
        on_list = (
            each for each in current if each.source or each.corrected_until_ms or not each.model
        )
        super().__init__(on_list, at_ms, has_list_currency=has_list_currency)

    def has_provider(self, provider: str) -> bool:
        return self._table_of(provider).has_provider(provider)

    def has_token_prices(self, provider: str) -> bool:
        return self._table_of(provider).has_token_prices(provider)

    def of_model(self, provider: str, model: str) -> ModelPrices:
        released = self._released.of_model(provider, model)
        if provider not in self._corrected_providers:
            return released
        if released.source:
            return super().of_model(provider, model)
        return self._off_list.of_model(provider, model)

    def _table_of(self, provider: str) -> _Table:
        return self._off_list if provider in self._corrected_providers else self._released


class _Table:
    def __init__(self, entries: Iterable[TokenPrice], *, has_list_currency: bool) -> None:
        self._listed: dict[str, dict[str, dict[str, int]]] = {}
        self._resolved: dict[tuple[str, str], ModelPrices] = {}
        self._sources: dict[tuple[str, str], dict[str, str]] = {}
        self._has_list_currency = has_list_currency
        for each in work.counted(sorted(entries, key=lambda each: each.effective_ms), 1):
            if each.dimension in (DISCOUNT, NAMES):
                continue
            listed = self._listed.setdefault(each.provider, {}).setdefault(each.model, {})
            if each.dimension == TOKENS:  # It replaces the split prices of an earlier date.
                listed.pop(INPUT, None)
                listed.pop(OUTPUT, None)
            listed[each.dimension] = each.picos // 10**6
            self._sources.setdefault((each.provider, each.model), {})[each.dimension] = each.source

    def has_provider(self, provider: str) -> bool:
        return provider in self._listed

    def has_token_prices(self, provider: str) -> bool:
        tables = self._listed.get(provider, {}).values()
        return any(dimension != REQUESTS for table in tables for dimension in table)

    def of_model(self, provider: str, model: str) -> ModelPrices:
        models = self._listed.get(provider)
        if models is None:
            return ModelPrices()
        if model and model not in models:
            # Every such model has the same prices, and a name that no entry can have stands for them.
            model = "\n"
        if (provider, model) not in self._resolved:
            self._resolved[provider, model] = self._resolve(provider, model)
        return self._resolved[provider, model]

    def _resolve(self, provider: str, model: str) -> ModelPrices:
        models = self._listed[provider]
        # The last match wins: the model before its provider, then the narrowest dimension.
        stated = {
            dimension: listed[name]
            for listed in (models.get("", {}), models.get(model, {}))
            for dimension in BILLED_DIMENSIONS
            for name in reversed((dimension, *_COVERED_BY.get(dimension, ())))
            if name in listed
        }
        has_own_request_price = (
            model and self._sources.get((provider, model), {}).get(REQUESTS) == ""
        )
        own = (REQUESTS,) if has_own_request_price else ()
        weights = _fill_gaps(stated)
        if source := self._find_source(provider, model):
            return ModelPrices(stated, weights | _CARRIED_COST, source, own)
        costed = {name: weights[plain] for name, plain in COSTED.items() if plain in weights}
        return ModelPrices(stated, weights | costed, "", own)

    def _find_source(self, provider: str, model: str) -> str:
        if not (model and self._has_list_currency):
            return ""
        if own := self._sources.get((provider, model)):
            return min(own.values())
        shared = self._sources.get((provider, ""), {})
        return "" if any(name in shared for name in TOKEN_DIMENSIONS) else shared.get(LIST, "")


def _fill_gaps(prices: Mapping[str, int]) -> dict[str, int]:
    if not any(prices.values()):
        return {}
    highest = max(prices.get(each, 0) for each in TOKEN_DIMENSIONS)
    cached = dict.fromkeys(CACHE_DIMENSIONS, prices.get(INPUT, highest))
    return {**dict.fromkeys(TOKEN_DIMENSIONS, highest), **cached, **prices}


def end_rules_13(prices: PricesSet, now_ms: int) -> PricesSet:
    """Return the list for rules 14, in which an import no longer hides the own price that it replaced."""
    entries = prices.token_prices
    imported_ms = {
        (each.provider, each.model, each.dimension): each.effective_ms
        for each in in_force(entries, now_ms).values()
        if each.source
    }
    ends = tuple(
        replace(each, picos=0, effective_ms=now_ms, is_date_implied=True, is_ended=True)
        for each in in_force(entries, now_ms).values()
        if not each.source
        and each.effective_ms < imported_ms.get((each.provider, each.model, each.dimension), 0)
    )
    return replace(prices, token_prices=entries + ends, has_layers=True, rules13_until_ms=now_ms)
