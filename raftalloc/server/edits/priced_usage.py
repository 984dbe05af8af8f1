"""Tell a first price, which also prices the past, from one that would change a past bill."""

from collections import defaultdict
from typing import TYPE_CHECKING

from raftalloc.api.v1.analytics_pb2 import TokenRate
from raftalloc.client.model.prices import Price, price_key
from raftalloc.core import work
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import TOKEN_DIMENSIONS
from raftalloc.core.model.accounting.pricing import PriceTable, price_class
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.resources.gpu_models import covers
from raftalloc.core.model.throttling.throttle import REQUESTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1.ledger_pb2 import Rate


class PricedUsage:
    """The usage that has a price at one time. `gpu_models` are those of the fleet."""

    def __init__(self, prices: Sequence[Price], at_ms: int, gpu_models: Sequence[str]) -> None:
        started = [each for each in work.counted(prices, 6) if each.effective_ms <= at_ms]
        self._keys = set(map(price_key, started))
        self._table = _build_table(started, at_ms)
        self._gpu_models = gpu_models
        self._has_gpu_price = False
        self._models: defaultdict[str, set[str]] = defaultdict(set)
        for each in started:
            if not isinstance(each, TokenRate):
                self._has_gpu_price |= each.kind == GPU
            elif each.dimension in TOKEN_DIMENSIONS:
                self._models[each.provider].add(each.model)

    def select_first_prices(self, prices: Sequence[Price]) -> list[Price]:
        """Return the prices whose usage has none yet.

        A model's token prices start together, since one alone would stand in for the others.
        """
        changed = {_group(each) for each in work.counted(prices, 20) if self.is_priced(each)}
        return [each for each in prices if _group(each) not in changed]

    def is_priced(self, price: Price) -> bool:
        """Check whether any usage that a price covers is billed already, perhaps at another name's price."""
        if price_key(price) in self._keys:
            return True
        if not isinstance(price, TokenRate):
            return self._is_resource_priced(price)
        if price.dimension in self._table.of_model(price.provider, price.model):
            return True
        return self._is_model_priced(price) if price.model else self._is_provider_priced(price)

    def _is_resource_priced(self, price: Rate) -> bool:
        has_rate = self._table.resources.has_rate
        if has_rate(price.kind, price.node_class):
            return True
        if not (price.kind == GPU and price.node_class and self._has_gpu_price):
            return False
        # Any other label may be a class, whose price wins over that of a node's GPU model.
        models = [
            each for each in work.counted(self._gpu_models, 2) if covers(price.node_class, each)
        ]
        return not models or any(has_rate(GPU, price_class((), [each])) for each in models)

    def _is_model_priced(self, price: TokenRate) -> bool:
        # One token price covers all of a model's tokens. See `PriceTable.of_calls`.
        has_token_price = not self._models[price.provider].isdisjoint(("", price.model))
        if has_token_price and price.dimension in TOKEN_DIMENSIONS:
            return True
        # A call with priced tokens has a complete bill. One without tokens has none until its request price.
        if price.model in self._models[price.provider] and not price.source:
            return True
        # One entry can also switch a model between list prices and the operator's own.
        is_listed = bool(self._table.source(price.provider, price.model))
        return (has_token_price and not is_listed) if price.source else is_listed

    def _is_provider_priced(self, price: TokenRate) -> bool:
        models = self._models[price.provider]
        if price.dimension not in TOKEN_DIMENSIONS:
            return price.dimension == REQUESTS and bool(models)
        if "" in models or (price.provider, "", costs.LIST) in self._keys:
            return True
        # The provider's price would fill a gap that a model's other prices have filled so far.
        return any(
            price.dimension not in self._table.of_model(price.provider, model)
            for model in work.counted(models, 10)
        )


def _group(price: Price) -> tuple[str, ...]:
    if isinstance(price, TokenRate) and price.dimension in TOKEN_DIMENSIONS:
        return price.provider, price.model, ""
    return price_key(price)


def _build_table(prices: Sequence[Price], at_ms: int) -> PriceTable:
    """Return a table that tells which names have a price. Its amounts are all 0."""
    resources = [
        costs.Price(each.kind, each.node_class, 0, each.effective_ms)
        for each in prices
        if not isinstance(each, TokenRate)
    ]
    tokens = [
        costs.TokenPrice(
            each.provider, each.dimension, 0, each.model, each.effective_ms, each.source
        )
        for each in work.counted(prices, 4)
        if isinstance(each, TokenRate)
    ]
    return PriceTable(
        costs.PricesSet(tuple(resources), tuple(tokens), costs.LIST_CURRENCIES[0]), at_ms
    )
