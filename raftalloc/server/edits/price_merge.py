"""Merge prices into a list without changing past bills: a changed price applies from now."""

from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING

from raftalloc.api.v1.analytics_pb2 import TokenRate
from raftalloc.client.model.prices import Price, price_key
from raftalloc.core import work
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import INPUT, OUTPUT
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.edits.priced_usage import PricedUsage

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

Key = tuple[str, ...]
_Value = tuple[int, int | str]
_Entries = dict[tuple[Key, int], Price]
"""Prices by name and date."""


def merge_prices(
    stored: Sequence[Price],
    given: Sequence[Price],
    now_ms: int,
    *,
    from_file: bool = False,
    gpu_models: Sequence[str] = (),
) -> list[Price]:
    """Add or change prices. See `PricePatch` in analytics.proto for the rules.

    Raises InvalidRequest for an undated change that could never be in force.
    """
    dated = [each for each in given if each.effective_ms]
    undated = [each for each in given if not each.effective_ms]
    merged = _merge_dated(_by_name_and_date(stored), dated, now_ms, from_file=from_file)

    # A price without a date ends at the first past change that is given with it.
    changes = _list_past_changes(dated, now_ms)
    lasting = [each for each in undated if price_key(each) not in changes]
    first = PricedUsage(stored, now_ms, gpu_models).select_first_prices(lasting)
    if ended := [each for each in undated if price_key(each) in changes]:
        restated = _find_restated(dated, changes, merged, now_ms)
        new = [each for each in ended if (price_key(each), _value(each)) not in restated]
        _check_first_prices(new, changes, stored, gpu_models)
        first += new
    merged |= _by_name_and_date([_with_date(each, 0, is_implied=False) for each in first])

    wanted = {price_key(each): each for each in lasting}
    if from_file:
        wanted |= prices_in_force(dated, now_ms)
    current = prices_in_force(merged.values(), now_ms)
    merged |= _by_name_and_date(list(_change_from_now(current, wanted, now_ms)))
    return _make_room(list(merged.values()), now_ms)


def _by_name_and_date(prices: Sequence[Price]) -> _Entries:
    return {(price_key(each), each.effective_ms): each for each in work.counted(prices, 2)}


def _merge_dated(
    before: _Entries, dated: Sequence[Price], now_ms: int, *, from_file: bool
) -> _Entries:
    """Add dated prices. A past one replaces the later changes that were made without a date."""
    corrected_from: dict[Key, int] = {}
    added: _Entries = {}
    for price in work.counted(dated, 10):
        key = price_key(price)
        old = before.get((key, price.effective_ms))
        is_implied = old is not None and old.is_date_implied  # This amends that one change.
        is_repeated = from_file and old is not None and _value(old) == _value(price)
        if not (is_implied or is_repeated or is_imported(price)):
            corrected_from[key] = min(price.effective_ms, corrected_from.get(key, now_ms))
        added[key, price.effective_ms] = _with_date(
            price, price.effective_ms, is_implied=is_implied
        )
    kept = {
        (key, at_ms): old
        for (key, at_ms), old in work.counted(before.items(), 1)
        if not (old.is_date_implied and corrected_from.get(key, now_ms) < at_ms <= now_ms)
    }
    return kept | added


def _list_past_changes(dated: Sequence[Price], now_ms: int) -> dict[Key, list[int]]:
    """Return the past dates at which these prices replace each name's earlier price."""
    changes: dict[Key, list[int]] = {}
    for price in work.counted(dated, 3):
        if price.effective_ms <= now_ms:
            for key in (price_key(price), *_replaced_parts(price)):
                changes.setdefault(key, []).append(price.effective_ms)
    return changes


def _find_restated(
    dated: Sequence[Price], changes: dict[Key, list[int]], merged: _Entries, now_ms: int
) -> set[tuple[Key, _Value]]:
    """Return the values that an ended price may repeat: one from before its last change, or that change's."""
    given = _by_name_and_date(dated)
    earlier = {
        (key, _value(price))
        for (key, at_ms), price in work.counted(merged.items(), 4)
        if at_ms < max(changes.get(key, [0])) and (key, at_ms) not in given
    }
    return earlier | {(key, _value(each)) for key, each in prices_in_force(dated, now_ms).items()}


def _check_first_prices(
    prices: Sequence[Price],
    changes: dict[Key, list[int]],
    stored: Sequence[Price],
    gpu_models: Sequence[str],
) -> None:
    """Raise InvalidRequest for a price whose usage had another before its first change."""
    by_end = defaultdict(list)
    for price in prices:
        by_end[min(changes[price_key(price)])].append(price)
    for end_ms, group in by_end.items():
        usage = PricedUsage(stored, end_ms - 1, gpu_models)
        for price in filter(usage.is_priced, work.counted(group, 20)):
            name = validation.quote(":".join(filter(None, price_key(price))))
            problem = (
                f"the undated price of {name} is new, but its change from {format_utc(end_ms)} "
                "has replaced it already"
            )
            remedy = "undo that edit, and put the new price under `changes` with the date from which it applies"
            raise InvalidRequest("prices", problem, remedy)


def _change_from_now(
    current: dict[Key, Price], wanted: dict[Key, Price], now_ms: int
) -> Iterator[Price]:
    """Yield the changes that put the wanted prices in force."""
    changed = {
        key: price
        for key, price in work.counted(wanted.items(), 5)
        if key not in current
        or _value(current[key]) != _value(price)
        or any(part in current and part not in wanted for part in _replaced_parts(price))
    }
    # A price for all tokens replaces those for input and output, so the wanted ones follow it.
    following = {part for each in changed.values() for part in _replaced_parts(each)}
    for key, price in wanted.items():
        if key in following:
            yield _with_date(price, now_ms + 1, is_implied=True)
        elif key in changed:
            yield _with_date(price, now_ms, is_implied=True)


def related_keys(price: Price) -> list[Key]:
    """Return the names that price some of the same usage: all tokens, or input and output."""
    if isinstance(price, TokenRate) and price.dimension in (INPUT, OUTPUT):
        return [price_key(price), (price.provider, price.model, TOKENS)]
    return [price_key(price), *_replaced_parts(price)]


def prices_in_force(prices: Iterable[Price], at_ms: int) -> dict[Key, Price]:
    """Return the price that each name has at a time."""
    current: dict[Key, Price] = {}
    for price in work.counted(sorted(prices, key=lambda each: each.effective_ms), 3):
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


def _value(price: Price) -> _Value:
    if isinstance(price, TokenRate):
        return price.micros_per_million, price.source
    return price.micros_per_hour, price.picos_per_hour


def _make_room(prices: list[Price], now_ms: int) -> list[Price]:
    """Merge the oldest imports, so that regular ones never fill the list. Other prices keep their dates."""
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
    for price in work.counted(prices, 5):
        by_date[price.effective_ms].append(price)
    for oldest, following in pairs[: (len(pairs) + 1) // 2]:
        later = [
            each for at_ms in by_date if oldest < at_ms <= following for each in by_date[at_ms]
        ]
        work.spend(3 * len(later))
        superseded = {key for each in later for key in (price_key(each), *_replaced_parts(each))}
        moved = [each for each in by_date[oldest] if price_key(each) not in superseded]
        if any(key in superseded for each in moved for key in _replaced_parts(each)):
            continue  # A price for all tokens must stay before the later ones for input and output.
        kept = [each for each in prices if each.effective_ms != oldest]
        return kept + [
            _with_date(each, following, is_implied=each.is_date_implied) for each in moved
        ]
    return None


def _mergeable_dates(prices: Sequence[Price], now_ms: int) -> list[int]:
    """Return the past dates that hold only imports, oldest first."""
    fixed = {each.effective_ms for each in prices if not is_imported(each)}
    return sorted({each.effective_ms for each in prices if 0 < each.effective_ms <= now_ms} - fixed)


def _has_too_many_dates(prices: Sequence[Price]) -> bool:
    return len({each.effective_ms for each in prices} - {0}) > costs.PRICE_DATES_MAX


def _has_too_many_token_prices(prices: Sequence[Price]) -> bool:
    return sum(isinstance(each, TokenRate) for each in prices) > costs.TOKEN_PRICES_MAX


def is_imported(price: Price) -> bool:
    return isinstance(price, TokenRate) and bool(price.source)


def _with_date(price: Price, effective_ms: int, *, is_implied: bool) -> Price:
    dated = type(price).FromString(price.SerializeToString())
    dated.effective_ms = effective_ms
    dated.is_date_implied = is_implied
    return dated
