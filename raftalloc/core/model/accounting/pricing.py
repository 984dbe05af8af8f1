"""Say what usage costs. Budgets, commitments, simulations and reports all ask this module.

See docs/internals/money.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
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
from raftalloc.core.model.accounting.costs import LIST, LIST_CURRENCIES, PricesSet
from raftalloc.core.model.quantities import GPU, Vector, base_kind, unit_scale
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.resources.gpu_models import covers
from raftalloc.core.model.throttling.throttle import REQUESTS

CLASS_ATTRIBUTE: Final = "class"
COMMON_SCALE: Final = 128_000
"""Least common multiple of the unit scales, 1000 and 1024."""
SCALED_PER_PICO: Final = COMMON_SCALE * 3_600_000
"""Divisor that converts scaled cost x milliseconds to 10^-12 of the currency unit."""

Key = tuple[str, str]
"""(resource kind, node class)."""

_COVERED_BY: Final = dict.fromkeys(TOKEN_DIMENSIONS, (TOKENS,)) | {
    CACHE_WRITE_1H: (CACHE_WRITE, TOKENS)
}
_SEPARATOR: Final = "\x1f"
"""Names cannot contain control characters."""
_MATCHES_MAX: Final = 10_000
OWN_COST: Final = {**dict.fromkeys(COSTED, 0), COST_NANOS: 1_000}
"""The prices, in units of 10^-12, that charge a call the cost that it carries."""


def price_class(attributes: Iterable[tuple[str, str]], devices: Sequence[str]) -> str:
    """Return the label that selects a node's prices: its class, and then its GPU models."""
    models = sorted(devices) if len(dict.fromkeys(devices)) > 1 else devices[:1]
    return _SEPARATOR.join((dict(attributes).get(CLASS_ATTRIBUTE, ""), *models))


def split_price_class(label: str) -> tuple[str, list[str]]:
    """Return the node class, and the one GPU model or else that of each device."""
    node_class, *models = label.split(_SEPARATOR)
    return node_class, models


class ResourcePrices:
    """Prices per unit-hour by (kind, node class), in units of 10^-12. Class "" is the default.

    Lookups take a node class, or a label from `price_class`.
    """

    def __init__(self, picos: Mapping[Key, int]) -> None:
        self._picos = picos
        self._folded = {(kind, name.casefold()): (kind, name) for kind, name in picos}
        self.has_classes = any(name for _, name in picos)
        self._ranges: dict[str, tuple[int, int]] = {}
        self._matches: dict[Key, tuple[Key, ...]] = {}
        self._unit_costs: dict[Key, int] = {}

    def scaled_cost(self, kind: str, label: str, amount: int) -> int:
        """Return an amount's cost per millisecond, in 10^-12 x `SCALED_PER_PICO`."""
        unit_cost = self._unit_costs.get((kind, label))
        if unit_cost is None:
            keys = self.matches(kind, label)
            picos = sum(self._picos[key] for key in keys) // max(1, len(keys))
            unit_cost = self._unit_costs[kind, label] = picos * (COMMON_SCALE // unit_scale(kind))
        return amount * unit_cost

    def has_rate(self, kind: str, label: str) -> bool:
        return bool(self.matches(kind, label))

    def matches(self, kind: str, label: str) -> tuple[Key, ...]:
        """Return the price that applies, if any. Mixed GPUs have one each, and cost their mean."""
        if (kind, label) not in self._matches:
            if len(self._matches) >= _MATCHES_MAX:
                self._matches.clear()
                self._unit_costs.clear()
            node_class, models = split_price_class(label)
            found = [key := self._find(kind, node_class)]
            if models and kind == GPU and not (key and key[1]):
                by_model = {model: self._find_model(model) for model in dict.fromkeys(models)}
                found = [by_model[model] or key for model in models]
            self._matches[kind, label] = tuple(filter(None, found)) if all(found) else ()
        return self._matches[kind, label]

    def cost_range(self, kind: str) -> tuple[int, int]:
        """Return the lowest and the highest scaled cost of one unit among the priced classes."""
        if kind not in self._ranges:
            classes = [name for each, name in self._picos if each in (kind, base_kind(kind))]
            costs = [
                self.scaled_cost(kind, name, 1) for name in classes if self.has_rate(kind, name)
            ]
            self._ranges[kind] = min(costs, default=0), max(costs, default=0)
        return self._ranges[kind]

    def _find_model(self, model: str) -> Key | None:
        """Match whole words, so that `a100` prices `NVIDIA A100-SXM4`. The longest name wins."""
        keys = [key for key in self._picos if key[0] == GPU and key[1] and covers(key[1], model)]
        return max(keys, key=lambda key: (len(key[1]), key[1].casefold()), default=None)

    def _find(self, kind: str, node_class: str) -> Key | None:
        if (kind, node_class) in self._picos:
            return kind, node_class
        base, _, subtype = kind.partition(".")
        return (
            self._folded.get((kind, node_class.casefold()))
            or self._folded.get((kind, ""))
            # TOML reads an unquoted `disk.nvme = 1` exactly like a rate for the class nvme.
            or self._folded.get((base, subtype))
        )


class PriceTable:
    """The prices that are in effect at one time.

    Attributes:
        from_ms: The latest effective time among them.
        until_ms: The next effective time in the list, or 0.
        has_classes: Whether the price of a resource depends on its supplier, at any time.
    """

    def __init__(self, prices: PricesSet, at_ms: int) -> None:
        dates = effective_times(prices)
        self.from_ms = max((each for each in dates if each <= at_ms), default=0)
        self.until_ms = min((each for each in dates if each > at_ms), default=0)
        self._prices = prices
        self._at_ms = at_ms
        self.resources = _resource_prices(prices, at_ms)
        self.has_classes = any(each.node_class for each in prices.prices)
        self._listed: dict[str, dict[str, dict[str, int]]] = {}
        self._resolved: dict[tuple[str, str], dict[str, int]] = {}
        self._sources: dict[tuple[str, str], dict[str, str]] = {}
        self._has_list_currency = prices.currency.upper() in LIST_CURRENCIES
        for each in work.counted(sorted(prices.token_prices, key=lambda p: p.effective_ms), 1):
            if each.effective_ms <= at_ms:
                listed = self._listed.setdefault(each.provider, {}).setdefault(each.model, {})
                if each.dimension == TOKENS:  # It replaces the split prices of an earlier date.
                    listed.pop(INPUT, None)
                    listed.pop(OUTPUT, None)
                listed[each.dimension] = each.picos // 10**6
                sources = self._sources.setdefault((each.provider, each.model), {})
                sources[each.dimension] = each.source

    @cached_property
    def scheduled(self) -> list[tuple[int, ResourcePrices]]:
        """The later prices of resources, each with its effective time, in order."""
        listed = self._prices.prices
        times = sorted(
            {each.effective_ms: None for each in listed if each.effective_ms > self._at_ms}
        )
        return [
            (at_ms, _resource_prices(self._prices, at_ms))
            for at_ms in work.counted(times, len(listed))
        ]

    def resources_until(self, until_ms: int) -> list[ResourcePrices]:
        """Return the current prices of resources, and those that take effect before `until_ms`."""
        return [self.resources, *(prices for at_ms, prices in self.scheduled if at_ms < until_ms)]

    def has_provider(self, provider: str) -> bool:
        return provider in self._listed

    def charges_by_usage(self, provider: str, model: str) -> bool:
        """Return whether an API has token prices, and the operator gave the model no request price.

        A request price is then not the whole cost of a call. An imported one is a fee on top of the tokens.
        """
        if model and self._sources.get((provider, model), {}).get(REQUESTS) == "":
            return False
        tables = self._listed.get(provider, {}).values()
        return any(dimension != REQUESTS for table in tables for dimension in table)

    def source(self, provider: str, model: str) -> str:
        """Return the origin of a model's imported prices, or "" if one that the operator set applies."""
        if not (model and self._has_list_currency):
            return ""
        if own := self._sources.get((provider, model)):
            return min(own.values())
        shared = self._sources.get((provider, ""), {})
        return "" if any(name in shared for name in TOKEN_DIMENSIONS) else shared.get(LIST, "")

    def of_calls(self, provider: str, model: str) -> dict[str, int]:
        """Return what one unit of each dimension of a model's bill costs, in units of 10^-12.

        No token of a priced model is free for lack of a price: a cached one costs what input does, and any
        other the model's highest price.
        """
        prices = _fill_gaps(self.of_model(provider, model))
        if self.source(provider, model):
            return prices | OWN_COST
        return prices | {name: prices[plain] for name, plain in COSTED.items() if plain in prices}

    def of_model(self, provider: str, model: str) -> Mapping[str, int]:
        """Return the prices that were set for a model's dimensions. `of_calls` fills the gaps."""
        models = self._listed.get(provider)
        if models is None:
            return {}
        key = provider, model if model in models else ""
        if key not in self._resolved:
            # The last match wins: the model before its provider, then the narrowest dimension.
            self._resolved[key] = {
                dimension: listed[name]
                for listed in (models.get("", {}), models.get(model, {}))
                for dimension in BILLED_DIMENSIONS
                for name in reversed((dimension, *_COVERED_BY.get(dimension, ())))
                if name in listed
            }
        return self._resolved[key]


def _resource_prices(prices: PricesSet, at_ms: int) -> ResourcePrices:
    return ResourcePrices(
        {
            (each.kind, each.node_class.casefold()): each.picos
            for each in sorted(prices.prices, key=lambda each: each.effective_ms)
            if each.effective_ms <= at_ms
        }
    )


def _fill_gaps(prices: Mapping[str, int]) -> dict[str, int]:
    if not any(prices.values()):
        return {}
    highest = max(prices.get(each, 0) for each in TOKEN_DIMENSIONS)
    cached = dict.fromkeys(CACHE_DIMENSIONS, prices.get(INPUT, highest))
    return {**dict.fromkeys(TOKEN_DIMENSIONS, highest), **cached, **prices}


def weigh(weights: Mapping[str, int], bill: Vector) -> int:
    """Return a bill's cost at the prices of `PriceTable.of_calls`, or its sum under other weights."""
    total = 0
    for dimension, count in bill:
        total += weights.get(dimension, 0) * count
    return total


def effective_times(prices: PricesSet) -> list[int]:
    """Return the distinct times at which a price changes, in order."""
    times = [each.effective_ms for each in prices.prices]
    times += [each.effective_ms for each in prices.token_prices]
    return sorted(filter(None, dict.fromkeys(times)))
