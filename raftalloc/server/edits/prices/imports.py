"""Store a provider's list prices, and show them as one entry.

Besides the entry that names the list, an import stores a flat copy of each model's prices, and the
pattern of its names. They price the calls that carry no cost, and let the names share an own price.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from raftalloc.analytics.rates import PICOS_PER_MICRO
from raftalloc.api.v1.analytics_pb2 import PriceImport
from raftalloc.core import work
from raftalloc.core.model.accounting.costs import LIST, NAMES, TOKEN_PRICES_MAX, TokenPrice
from raftalloc.core.model.accounting.price_history import Key, in_force, key_of
from raftalloc.server.edits.prices.merge import PriceHistory, value_of

FLAT_PRICES_MAX: Final = TOKEN_PRICES_MAX // 6
"""A provider with more would crowd out the others, so only its calls' own costs are used."""
IMPORTS_FILL_MAX: Final = TOKEN_PRICES_MAX * 9 // 10
"""Beyond this many entries, an import leaves the flat copy as it is, so that it never fills the list."""


def merge_import(history: PriceHistory, message: PriceImport) -> tuple[list[str], bool]:
    """Add what an import changes. Return the models that keep own prices, and whether it has a flat copy."""
    current = {
        key: each
        for key, each in in_force(history, message.effective_ms or history.now_ms).items()
        if isinstance(each, TokenPrice) and each.provider == message.limit
    }
    copy = list(_flat_copy(message))
    models = {each.model for each in copy if each.dimension != NAMES}
    own = [each for each in current.values() if each.model in models and not each.source]
    kept = set()
    if message.lenders:  # A model that is named gives up its own prices.
        ended = own
        lists = []
    else:
        borrowers = {each.model for each in current.values() if ":" in each.source}
        kept = (borrowers & models) | {each.model for each in own}
        # Earlier rules would let the copy replace an own price.
        models -= borrowers if history.has_layers else kept
        ended = []
        lists = [TokenPrice(message.limit, LIST, 0, source=message.provider)]
    copy = [each for each in copy if (history.has_layers if each.pattern else each.model in models)]
    listed = set(map(key_of, copy))
    if not message.patterns:  # An import that knows no names keeps those that are stored.
        listed.update(key for key, each in current.items() if each.dimension == NAMES)
    ended += [
        each
        for key, each in current.items()
        if each.source and each.model in models and key not in listed and history.has_layers
    ]
    changed = _find_changes(copy, current)
    fits = len(history) + len(changed) <= IMPORTS_FILL_MAX
    has_flat = bool(message.lenders) or (len(message.token_rates) <= FLAT_PRICES_MAX and fits)
    if not has_flat:
        changed = ended = []
    for entry in ended:
        history.end(replace(entry, effective_ms=message.effective_ms))
    changed += _find_changes(lists, current)
    history.merge([replace(each, effective_ms=message.effective_ms) for each in changed])
    return sorted(kept), has_flat


def _flat_copy(message: PriceImport) -> Iterator[TokenPrice]:
    for rate in work.counted(message.token_rates, 10):
        lender = message.lenders.get(rate.model, rate.model)
        source = message.provider if lender == rate.model else f"{message.provider}:{lender}"
        picos = rate.micros_per_million * PICOS_PER_MICRO
        yield TokenPrice(message.limit, rate.dimension, picos, rate.model, source=source)
    for model, pattern in work.counted(sorted(message.patterns.items()), 10):
        yield TokenPrice(message.limit, NAMES, 0, model, source=message.provider, pattern=pattern)


def _find_changes(
    entries: Iterable[TokenPrice], current: dict[Key, TokenPrice]
) -> list[TokenPrice]:
    return [
        each
        for each in work.counted(entries, 5)
        if key_of(each) not in current or value_of(current[key_of(each)]) != value_of(each)
    ]


def summarize_imports(entries: Sequence[TokenPrice], now_ms: int) -> list[TokenPrice]:
    """Replace the imported entries with one for each list, or for each model that was imported by name."""
    imported = [each for each in work.counted(entries, 1) if each.source]
    scheduled = [each for each in imported if each.effective_ms > now_ms]
    shown = [*in_force(imported, now_ms).values(), *scheduled]
    lists = [each for each in shown if each.dimension == LIST]
    covered = {(each.provider, each.model, each.source) for each in lists}
    for entry in work.counted(shown, 2):
        names = {(entry.provider, model, entry.source) for model in ("", entry.model)}
        if entry.dimension != NAMES and not entry.is_ended and covered.isdisjoint(names):
            covered.add((entry.provider, entry.model, entry.source))
            lists.append(TokenPrice(entry.provider, LIST, 0, entry.model, source=entry.source))
    return [each for each in entries if not each.source] + lists
