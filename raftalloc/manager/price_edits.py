"""Edit a price list without changing past bills: a changed price applies from now."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from raftalloc.api.v1.analytics_pb2 import PriceList, TokenRate
from raftalloc.client.model.prices import Price, price_key
from raftalloc.client.stubs.prices import edit_prices
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import INPUT, OUTPUT, TOKEN_DIMENSIONS
from raftalloc.core.model.accounting.pricing import PriceTable, price_class
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.client.client import Client

Key = tuple[str, ...]


async def read_change_time(client: Client) -> int:
    """Return the time from which a change applies: now, and after all usage that is recorded."""
    recorded_ms = (await client.usage.utilization()).at_ms
    return max(recorded_ms + 1, SystemClock().wall_ms())  # An idle cluster's clock lags.


async def update_prices(client: Client, given: PriceList) -> None:
    """Merge prices, and any currency and time zone, into the cluster's list."""
    added: list[Price] = [*given.rates, *given.token_rates]
    merge = partial(merge_prices, given=added, now_ms=await read_change_time(client))
    await edit_prices(client.analytics, merge, given.currency or None, given.timezone)


def merge_prices(stored: Sequence[Price], given: Sequence[Price], now_ms: int) -> list[Price]:
    """Add or change prices.

    One without a date applies from now if its usage has a price already, and otherwise to all time.
    """
    before = {(price_key(each), each.effective_ms): each for each in stored}
    merged = dict(before)
    past = [each for each in given if 0 < each.effective_ms <= now_ms]
    for price in past:
        if _is_correction(price, before.get((price_key(price), price.effective_ms))):
            merged = {
                key: old for key, old in merged.items() if not _is_corrected(old, price, now_ms)
            }
    histories = set(map(price_key, past))  # In a file, such a name's undated price is its first.
    current = prices_in_force(stored, now_ms)
    table = _build_table(stored, now_ms)
    for price in given:
        key = price_key(price)
        if price.effective_ms or key in histories:
            old = before.get((key, price.effective_ms))
            is_implied = old is not None and old.is_date_implied
            merged[key, price.effective_ms] = _with_date(
                price, price.effective_ms, is_implied=is_implied
            )
        elif not _is_repeated(price, current):
            is_change = _is_priced(price, current, table)
            effective_ms = now_ms if is_change else 0
            merged[key, effective_ms] = _with_date(price, effective_ms, is_implied=is_change)
    return _make_room(list(merged.values()), now_ms)


def prices_in_force(prices: Iterable[Price], at_ms: int) -> dict[Key, Price]:
    """Return the price that each name has at a time."""
    current: dict[Key, Price] = {}
    for price in sorted(prices, key=lambda each: each.effective_ms):
        if price.effective_ms <= at_ms:
            for key in _replaced_parts(price):
                current.pop(key, None)
            current[price_key(price)] = price
    return current


def _replaced_parts(price: Price) -> list[Key]:
    """A price for all tokens replaces the earlier ones for input and output."""
    if isinstance(price, TokenRate) and price.dimension == TOKENS:
        return [(price.provider, price.model, part) for part in (INPUT, OUTPUT)]
    return []


def _is_repeated(price: Price, current: dict[Key, Price]) -> bool:
    old = current.get(price_key(price))
    if old is None or any(key in current for key in _replaced_parts(price)):
        return False
    return _value(old) == _value(price)


def _value(price: Price) -> tuple[int, int | str]:
    if isinstance(price, TokenRate):
        return price.micros_per_million, price.source
    return price.micros_per_hour, price.picos_per_hour


def _is_correction(price: Price, same_date: Price | None) -> bool:
    """Check whether a backdated price does more than amend one undated change."""
    return not _is_imported(price) and not (same_date and same_date.is_date_implied)


def _is_corrected(old: Price, correction: Price, now_ms: int) -> bool:
    """Check whether a backdated price reaches over a change that was made without a date."""
    return (
        correction.effective_ms < old.effective_ms <= now_ms
        and old.is_date_implied
        and price_key(old) == price_key(correction)
    )


def _is_priced(price: Price, current: dict[Key, Price], table: PriceTable) -> bool:
    """Check whether the usage that a price covers is billed already, perhaps at a more general price."""
    if price_key(price) in current:
        return True
    if not isinstance(price, TokenRate):
        labels = (price.node_class, price_class((), [price.node_class]))  # A class, or a GPU model.
        return any(table.resources.has_rate(price.kind, label) for label in labels)
    priced = table.of_model(price.provider, price.model)
    has_token_price = any(each in priced for each in TOKEN_DIMENSIONS)
    if price.dimension in priced or (price.dimension == TOKENS and has_token_price):
        return True
    # One entry can also switch a model between list prices and the operator's own.
    if price.model:
        is_listed = bool(table.source(price.provider, price.model))
        return (has_token_price and not is_listed) if price.source else is_listed
    return price.dimension in TOKEN_DIMENSIONS and (price.provider, "", costs.LIST) in current


def _build_table(prices: Sequence[Price], at_ms: int) -> PriceTable:
    """Return a table that tells which usage has a price. Its amounts are all 0."""
    resources = [
        costs.Price(each.kind, each.node_class, 0, each.effective_ms)
        for each in prices
        if not isinstance(each, TokenRate)
    ]
    tokens = [
        costs.TokenPrice(
            each.provider, each.dimension, 0, each.model, each.effective_ms, each.source
        )
        for each in prices
        if isinstance(each, TokenRate)
    ]
    return PriceTable(
        costs.PricesSet(tuple(resources), tuple(tokens), costs.LIST_CURRENCIES[0]), at_ms
    )


def _make_room(prices: list[Price], now_ms: int) -> list[Price]:
    """Merge the oldest imports and undated changes, so that regular ones never fill the list."""
    while _has_too_many_dates(prices) or _has_too_many_token_prices(prices):
        merged = _merge_old_dates(prices, now_ms)
        if merged is None:
            break
        prices = merged
    return prices


def _merge_old_dates(prices: list[Price], now_ms: int) -> list[Price] | None:
    """Merge one old date into the following one, or return None if none can be."""
    pairs = list(pairwise(_mergeable_dates(prices, now_ms)))
    by_date = defaultdict(list)
    for price in prices:
        by_date[price.effective_ms].append(price)
    choice = None
    for oldest, following in pairs[: (len(pairs) + 1) // 2]:
        later = [
            each for at_ms in by_date if oldest < at_ms <= following for each in by_date[at_ms]
        ]
        superseded = {key for each in later for key in (price_key(each), *_replaced_parts(each))}
        moved = [each for each in by_date[oldest] if price_key(each) not in superseded]
        if any(key in superseded for each in moved for key in _replaced_parts(each)):
            continue  # A price for all tokens must stay before the later ones for input and output.
        # An operator's rare change would otherwise move with every merge, and reprice ever more.
        if all(map(_is_imported, moved)):
            choice = oldest, following, moved
            break
        choice = choice or (oldest, following, moved)
    if choice is None:
        return None
    oldest, following, moved = choice
    kept = [each for each in prices if each.effective_ms != oldest]
    return kept + [_with_date(each, following, is_implied=each.is_date_implied) for each in moved]


def _mergeable_dates(prices: Sequence[Price], now_ms: int) -> list[int]:
    """Return the past dates that hold only imports and undated changes, oldest first."""
    fixed = {
        each.effective_ms for each in prices if not (each.is_date_implied or _is_imported(each))
    }
    if not _has_too_many_dates(prices):  # Merging the prices of resources would not help.
        fixed.update(each.effective_ms for each in prices if not isinstance(each, TokenRate))
    return sorted({each.effective_ms for each in prices if 0 < each.effective_ms <= now_ms} - fixed)


def _has_too_many_dates(prices: Sequence[Price]) -> bool:
    return len({each.effective_ms for each in prices} - {0}) > costs.PRICE_DATES_MAX


def _has_too_many_token_prices(prices: Sequence[Price]) -> bool:
    return sum(isinstance(each, TokenRate) for each in prices) > costs.TOKEN_PRICES_MAX


def _is_imported(price: Price) -> bool:
    return isinstance(price, TokenRate) and bool(price.source)


def _with_date(price: Price, effective_ms: int, *, is_implied: bool) -> Price:
    dated = type(price).FromString(price.SerializeToString())
    dated.effective_ms = effective_ms
    dated.is_date_implied = is_implied
    return dated
