"""Merge a provider's list prices into the cluster's price list."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.analytics_pb2 import TokenRate
from raftalloc.client.model.prices import Price, price_key
from raftalloc.core import work
from raftalloc.core.model.accounting.costs import LIST, TOKEN_PRICES_MAX
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.errors import InvalidRequest
from raftalloc.server.edits.price_merge import merge_prices, prices_in_force

if TYPE_CHECKING:
    from collections.abc import Iterator

FLAT_PRICES_MAX: Final = TOKEN_PRICES_MAX // 3
"""A provider with more would crowd out the others, so only its calls' own costs are used."""


@dataclass(slots=True)
class ImportedPrices:
    """One import.

    Attributes:
        provider: The provider's ID in genai-prices.
        lenders: For each model that was named, the listed one whose prices it takes.
        flat: The prices for callers that do not compute a call's cost.
        kept_models: The models for which the merge kept the operator's prices.
        has_flat: Whether the merge stored `flat`.
    """

    limit: str
    provider: str
    lenders: dict[str, str]
    flat: list[TokenRate]
    effective_ms: int
    kept_models: set[str] = field(default_factory=set)
    has_flat: bool = True

    def merge_into(self, stored: list[Price], now_ms: int) -> list[Price]:
        """Return the new price list. Raises `InvalidRequest` if it would be too long."""
        own = [
            each for each in stored if isinstance(each, TokenRate) and each.provider == self.limit
        ]
        for each in work.counted(self.flat, 10):
            each.source = self._source(each.model)
        merged = (
            self._merge(stored, own, self.flat, now_ms)
            if self.lenders
            else self._merge_all(stored, own, now_ms)
        )
        if (count := _count(merged)) > TOKEN_PRICES_MAX:
            problem = f"the list would have {count} API prices, and holds {TOKEN_PRICES_MAX}"
            raise InvalidRequest("MODEL", problem, "name only the models that you use")
        return merged

    def _source(self, model: str) -> str:
        lender = self.lenders.get(model, model)
        return self.provider if lender == model else f"{self.provider}:{lender}"

    def _merge_all(self, stored: list[Price], own: list[TokenRate], now_ms: int) -> list[Price]:
        listed = {price_key(each): each.micros_per_million for each in self.flat}
        # A price that equals the list's is from an import under older rules.
        self.kept_models = {each.model for each in self.flat} & {
            each.model
            for each in _latest(own).values()
            if ":" in each.source
            or not (each.source or listed.get(price_key(each)) == each.micros_per_million)
        }
        flat = [each for each in self.flat if each.model not in self.kept_models]
        marker = TokenRate(
            provider=self.limit,
            dimension=LIST,
            source=self.provider,
            effective_ms=self.effective_ms,
        )
        merged = self._merge(stored, own, [marker, *flat], now_ms)
        self.has_flat = len(flat) <= FLAT_PRICES_MAX and _count(merged) <= TOKEN_PRICES_MAX
        if self.has_flat:
            return merged
        present = {each.model for each in own}
        return self._merge(
            stored, own, [marker, *(each for each in flat if each.model in present)], now_ms
        )

    def _merge(
        self, stored: list[Price], own: list[TokenRate], new: list[TokenRate], now_ms: int
    ) -> list[Price]:
        """Add prices. Dated ones that change nothing would only fill the list."""
        if not self.effective_ms:
            leftovers = list(_take_over(own, new, now_ms))
            # A total cannot share a date with its parts, and they must come later to override it.
            totals = [each for each in leftovers if each.dimension == TOKENS]
            others = [each for each in leftovers if each.dimension != TOKENS]
            if totals:
                return merge_prices(
                    merge_prices(stored, totals, now_ms), [*new, *others], now_ms + 1
                )
            return merge_prices(stored, [*new, *others], now_ms)
        in_force = _latest([each for each in own if each.effective_ms < self.effective_ms])
        replaced = {price_key(each) for each in own if each.effective_ms == self.effective_ms}
        changes = [
            each
            for each in new
            if price_key(each) in replaced or _value(in_force.get(price_key(each))) != _value(each)
        ]
        return merge_prices(stored, changes, now_ms)


def _take_over(own: list[TokenRate], new: list[TokenRate], now_ms: int) -> Iterator[TokenRate]:
    """Yield successors for the prices that imported models have in dimensions that the list lacks.

    A price that the operator set would keep its model at flat prices, and a request fee would stay.
    """
    sources = {each.model: each.source for each in new if each.model}
    listed = set(map(price_key, new))
    for key, old in prices_in_force(own, now_ms).items():
        if not isinstance(old, TokenRate) or old.model not in sources or key in listed:
            continue
        if old.dimension == REQUESTS or old.source != sources[old.model]:
            yield TokenRate(
                provider=old.provider,
                model=old.model,
                dimension=old.dimension,
                micros_per_million=0 if old.dimension == REQUESTS else old.micros_per_million,
                source=sources[old.model],
            )


def _latest(rates: list[TokenRate]) -> dict[tuple[str, ...], TokenRate]:
    return {price_key(each): each for each in sorted(rates, key=lambda each: each.effective_ms)}


def _value(rate: TokenRate | None) -> tuple[int, str] | None:
    return None if rate is None else (rate.micros_per_million, rate.source)


def _count(prices: list[Price]) -> int:
    return sum(isinstance(each, TokenRate) for each in prices)
