"""Say what usage costs. Budgets, commitments, simulations and reports all ask this module.

The package's docstring says how they use it.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.accounting.call_prices import CallPrices
from raftalloc.core.model.accounting.call_prices_rules13 import Rules13CallPrices
from raftalloc.core.model.accounting.costs import LIST_CURRENCIES, PricesSet
from raftalloc.core.model.accounting.price_history import effective_times, in_force
from raftalloc.core.model.quantities import GPU, Vector, base_kind, unit_scale
from raftalloc.core.model.resources.gpu_models import covers
from raftalloc.core.model.throttling.throttle import REQUESTS

CLASS_ATTRIBUTE: Final = "class"
COMMON_SCALE: Final = 128_000
"""Least common multiple of the unit scales, 1000 and 1024."""
SCALED_PER_PICO: Final = COMMON_SCALE * 3_600_000
"""Divisor that converts scaled cost x milliseconds to 10^-12 of the currency unit."""

Key = tuple[str, str]
"""(resource kind, node class)."""

_SEPARATOR: Final = "\x1f"
"""Names cannot contain control characters."""
_MATCHES_MAX: Final = 10_000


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

    @cached_property
    def calls(self) -> CallPrices:
        prices = self._prices
        has_list_currency = prices.currency.upper() in LIST_CURRENCIES
        if not prices.has_layers or self._at_ms < prices.rules13_until_ms:
            return Rules13CallPrices(prices, self._at_ms, has_list_currency=has_list_currency)
        entries = in_force(prices.token_prices, self._at_ms).values()
        return CallPrices(entries, self._at_ms, has_list_currency=has_list_currency)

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

    def charges_by_usage(self, provider: str, model: str) -> bool:
        """Return whether an API has token prices, and the operator gave the model no request price.

        A request price is then not the whole cost of a call. An imported one is a fee on top of the tokens.
        """
        has_own_request_price = REQUESTS in self.calls.of_model(provider, model).own
        return not has_own_request_price and self.calls.has_token_prices(provider)

    def of_calls(self, provider: str, model: str) -> Mapping[str, int]:
        """Return what one unit of each dimension of a model's bill costs, in units of 10^-12."""
        return self.calls.of_model(provider, model).weights


def _resource_prices(prices: PricesSet, at_ms: int) -> ResourcePrices:
    current = in_force(prices.prices, at_ms).values()
    return ResourcePrices({(each.kind, each.node_class.casefold()): each.picos for each in current})


def weigh(weights: Mapping[str, int], bill: Vector) -> int:
    """Return a bill's cost at the prices of `PriceTable.of_calls`, or its sum under other weights."""
    total = 0
    for dimension, count in bill:
        total += weights.get(dimension, 0) * count
    return total
