"""Say what API calls cost, from the prices that are in force at one time.

Each dimension of a model's bill takes the first of these:

1. The model's own price, which an operator set.
2. Its list price, less the discount. A call carries that as one cost. If it does not, the flat copy
   that an import stored applies.
3. The provider's general price.
4. A price that `fill_gaps` derives from those of input and output.

A caller leaves the dimensions with an own price out of the cost that it carries. If it could not know
of that price, they are taken off at the flat list price.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.accounting.billing import (
    BILLED_DIMENSIONS,
    CACHE_READ,
    CACHE_WRITE,
    CACHE_WRITE_1H,
    COST_NANOS,
    COSTED,
    INPUT,
    OUTPUT,
    TOKEN_DIMENSIONS,
)
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, NAMES, TokenPrice
from raftalloc.core.model.accounting.model_names import list_spellings, to_ascii
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.throttling.throttle import REQUESTS

PICOS_PER_NANO: Final = 1_000
_MILLION: Final = 10**6
_WHOLE_PICOS: Final = 10**12
_MODELS_MAX: Final = 10_000

type Table = dict[str, TokenPrice]
"""One model's entries, by dimension."""


class ModelPrices(NamedTuple):
    """One model's prices. Amounts are for one token or request, in units of 10^-12.

    Attributes:
        stated: The prices that were set or imported.
        weights: The cost of each dimension of a bill.
        source: The origin of the cost that its calls should carry, or "".
        own: The dimensions for which the model has its own price.
    """

    stated: Mapping[str, int] = {}
    weights: Mapping[str, int] = {}
    source: str = ""
    own: tuple[str, ...] = ()


@dataclass(slots=True)
class _Provider:
    """One provider's entries.

    Attributes:
        own: The operator's prices, by model. The general ones are under "".
        flat: The imported ones.
        sources: The origin of each imported model. That of a whole list is under "".
        patterns: For each listed model, the regular expression that its names match.
        discount: The part of a list price that is not charged, in units of 10^-12.
    """

    own: defaultdict[str, Table] = field(default_factory=lambda: defaultdict(dict))
    flat: defaultdict[str, Table] = field(default_factory=lambda: defaultdict(dict))
    sources: dict[str, str] = field(default_factory=dict)
    patterns: dict[str, str] = field(default_factory=dict)
    discount: int = 0
    _own_names: defaultdict[str, list[str]] | None = None

    def add(self, entry: TokenPrice) -> None:
        if entry.dimension == DISCOUNT:
            self.discount = entry.picos
        elif entry.dimension == NAMES:
            self.patterns[entry.model] = entry.pattern
        elif not entry.source:
            self.own[entry.model][entry.dimension] = entry
        elif entry.dimension == LIST:
            self.sources[entry.model] = entry.source
        elif entry.model:
            self.sources[entry.model] = entry.source
            self.flat[entry.model][entry.dimension] = entry
        else:
            self.own[""].setdefault(entry.dimension, entry)

    def discounted(self, picos: int) -> int:
        return picos * (_WHOLE_PICOS - self.discount) // _WHOLE_PICOS

    def find_listed(self, model: str) -> str:
        """Return the listed model that a name stands for, or "". Of several, the longest ID wins."""
        for name in list_spellings(model):
            patterns = work.counted(self.patterns.items(), 20)
            if found := [listed for listed, pattern in patterns if re.search(pattern, name)]:
                return max(sorted(found), key=len)
        return ""

    def find_own(self, model: str, listed: str) -> Table:
        """Return a model's own prices. The exact name wins, then the listed one, then any other."""
        if self._own_names is None:
            self._own_names = defaultdict(list)
            for name in sorted(filter(None, self.own)):
                self._own_names[self.find_listed(name)].append(name)
        others = self._own_names.get(listed, []) if listed else []
        table: Table = {}
        for name in filter(None, (*others, listed, to_ascii(model), model)):
            table |= _by_dimension(self.own.get(name, {}))
        return table


class CallPrices:
    """The prices of API calls at `at_ms`. `entries` are those in force then."""

    def __init__(
        self, entries: Iterable[TokenPrice], at_ms: int, *, has_list_currency: bool
    ) -> None:
        self._at_ms = at_ms
        self._has_list_currency = has_list_currency
        self._providers: dict[str, _Provider] = {}
        self._models: dict[tuple[str, str], ModelPrices] = {}
        for entry in work.counted(entries, 3):
            if entry.provider not in self._providers:
                self._providers[entry.provider] = _Provider()
            self._providers[entry.provider].add(entry)

    def has_provider(self, provider: str) -> bool:
        prices = self._providers.get(provider)
        return prices is not None and bool(prices.own or prices.sources)

    def has_token_prices(self, provider: str) -> bool:
        prices = self._providers.get(provider) or _Provider()
        own = (dimension for table in prices.own.values() for dimension in table)
        return bool(prices.sources) or any(dimension != REQUESTS for dimension in own)

    def of_carried_costs(self, provider: str) -> dict[str, int]:
        """Return the weights that charge calls only the cost that they carry."""
        prices = self._providers.get(provider) or _Provider()
        return {**dict.fromkeys(COSTED, 0), COST_NANOS: prices.discounted(PICOS_PER_NANO)}

    def of_model(self, provider: str, model: str) -> ModelPrices:
        if provider not in self._providers:
            return ModelPrices()
        if (provider, model) not in self._models:
            if len(self._models) >= _MODELS_MAX:
                self._models.clear()
            self._models[provider, model] = self._resolve(provider, model)
        return self._models[provider, model]

    def forget_models(self) -> None:
        """Empty the cache, whose names come from requests."""
        self._models.clear()

    def _resolve(self, provider: str, model: str) -> ModelPrices:
        prices = self._providers[provider]
        listed = prices.find_listed(model) if model else ""
        names = (model, to_ascii(model), listed if "" in prices.sources else "", "")
        imported_name = next((each for each in names if each in prices.sources), "")
        own_entries = prices.find_own(model, listed)
        own = _amounts(own_entries)
        list_prices = _amounts(_by_dimension(prices.flat.get(imported_name, {})))
        flat = {dimension: prices.discounted(picos) for dimension, picos in list_prices.items()}
        stated = _amounts(_by_dimension(prices.own.get("", {}))) | flat | own
        weights = fill_gaps(stated)

        source = prices.sources.get(imported_name, "") if model and self._has_list_currency else ""
        if not source or self._replaces_carried_cost(own_entries, has_flat=bool(flat)):
            costed = {name: weights[plain] for name, plain in COSTED.items() if plain in weights}
            return ModelPrices(stated, weights | costed, "", tuple(own))
        weights |= self.of_carried_costs(provider)
        included = fill_gaps(flat)
        for name, plain in COSTED.items():
            if plain in own and plain in included:
                weights[name] = own[plain] - included[plain]
        return ModelPrices(stated, weights, source, tuple(own))

    def _replaces_carried_cost(self, own: Table, *, has_flat: bool) -> bool:
        """Check for own prices of input and output that cannot be taken off a carried cost exactly."""
        if not (INPUT in own and OUTPUT in own):
            return False
        is_correction = any(self._at_ms < own[each].corrected_until_ms for each in (INPUT, OUTPUT))
        return is_correction or not has_flat


def _by_dimension(table: Table) -> Table:
    """Let a price for all tokens cover each kind that has none."""
    covered = dict.fromkeys(TOKEN_DIMENSIONS, table[TOKENS]) if TOKENS in table else {}
    if CACHE_WRITE in table:  # A write for an hour costs no less.
        covered.pop(CACHE_WRITE_1H, None)
    return covered | table


def _amounts(table: Table) -> dict[str, int]:
    return {name: table[name].picos // _MILLION for name in BILLED_DIMENSIONS if name in table}


def fill_gaps(prices: Mapping[str, int]) -> dict[str, int]:
    """Price the tokens that have no price, so that a gap never makes a call cheaper.

    A cache read costs what input does, a cache write 1.25 times that, and a write for an hour twice that.
    Any other token costs the higher of input and output.
    """
    highest = max(prices.get(each, 0) for each in (INPUT, OUTPUT, TOKENS))
    if not highest:
        return dict(prices) if any(prices.values()) else {}
    base = prices.get(INPUT, highest)
    cached = {
        CACHE_READ: base,
        CACHE_WRITE: base * 5 // 4,
        CACHE_WRITE_1H: max(2 * base, prices.get(CACHE_WRITE, 0)),
    }
    return {**dict.fromkeys(TOKEN_DIMENSIONS, highest), **cached, **prices}
