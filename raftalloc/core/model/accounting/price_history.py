"""Read the price list, which is a history of entries, at one time."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.accounting.billing import INPUT, OUTPUT
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, Price, PricesSet, TokenPrice
from raftalloc.core.model.quotas.periods import TOKENS

type Entry = Price | TokenPrice
type Key = tuple[str, ...]
"""Identifies the priced item. A key has at most one entry for each time."""

_IMPORTED: Final = "imported"


def all_entries(prices: PricesSet) -> list[Entry]:
    return [*prices.prices, *prices.token_prices]


def is_imported(entry: Entry) -> bool:
    return isinstance(entry, TokenPrice) and bool(entry.source)


def is_discount(entry: Entry) -> bool:
    return isinstance(entry, TokenPrice) and entry.dimension == DISCOUNT


def key_of(entry: Entry) -> Key:
    """Return an entry's key. An own price and an imported one have separate histories."""
    if isinstance(entry, Price):
        return entry.kind, entry.node_class.casefold()
    return entry.provider, entry.model, entry.dimension, _IMPORTED if entry.source else ""


def replaced_parts(entry: Entry) -> list[Key]:
    """A price for all tokens replaces the earlier ones for input and output."""
    if isinstance(entry, TokenPrice) and entry.dimension == TOKENS and not entry.is_ended:
        return [key_of(replace(entry, dimension=part)) for part in (INPUT, OUTPUT)]
    return []


def belongs_to(entry: Entry, name: Entry) -> bool:
    """Return whether ending `name` ends an entry. A list stands for every price that it imported."""
    if not (isinstance(name, TokenPrice) and name.dimension == LIST):
        return key_of(entry) == key_of(name)
    if not (isinstance(entry, TokenPrice) and entry.source):
        return False
    return entry.provider == name.provider and name.model in ("", entry.model)


def in_force[Priced: Entry](entries: Iterable[Priced], at_ms: int) -> dict[Key, Priced]:
    """Return the entry that each key has at a time, unless it has ended."""
    started = (each for each in work.counted(entries, 2) if each.effective_ms <= at_ms)
    current: dict[Key, Priced] = {}
    for entry in work.counted(sorted(started, key=_order), 3):
        if not entry.is_ended:
            for key in replaced_parts(entry):
                current.pop(key, None)
            current[key_of(entry)] = entry
        elif isinstance(entry, TokenPrice) and entry.dimension == LIST:
            pairs = work.counted(current.items(), 1)
            current = {key: each for key, each in pairs if not belongs_to(each, entry)}
        else:
            current.pop(key_of(entry), None)
    return current


def _order(entry: Entry) -> tuple[int, bool]:
    return entry.effective_ms, not entry.is_ended


def zone_at(prices: PricesSet, at_ms: int) -> str:
    """Return the billing time zone of a time, or "" for UTC."""
    earlier = (each.timezone for each in prices.earlier_zones if at_ms < each.until_ms)
    return next(earlier, prices.timezone)


def effective_times(prices: PricesSet) -> list[int]:
    """Return the distinct times at which a cost or the zone changes, in order."""
    times = [each.effective_ms for each in all_entries(prices)]
    times += [each.corrected_until_ms for each in prices.token_prices if not each.source]
    times += [each.until_ms for each in prices.earlier_zones]
    times.append(prices.rules13_until_ms)
    return sorted(filter(None, dict.fromkeys(times)))
