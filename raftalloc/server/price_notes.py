"""Tell an operator what an edit of the price list did to past bills, and what it left out."""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.core import work
from raftalloc.core.access.scope import CLUSTER_WIDE
from raftalloc.core.model.accounting.billing import TOKEN_DIMENSIONS
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, PricesSet, TokenPrice
from raftalloc.core.model.accounting.price_history import (
    Entry,
    all_entries,
    in_force,
    is_discount,
    is_imported,
    key_of,
)
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.errors import RaftallocError
from raftalloc.server.convert.costs import describe_name, pack_prices
from raftalloc.server.edits.prices.imports import summarize_imports
from raftalloc.values.times import format_exact_time

if TYPE_CHECKING:
    from raftalloc.server.servicers.rollups import RollupReads

NAMES_MAX: Final = 5


async def describe_edit(
    before: PricesSet, after: PricesSet, now_ms: int, rollups: RollupReads | None, seconds: float
) -> list[str]:
    """Return the notes on an edit. `rollups` is None for a cluster without usage."""
    changed = list({*work.counted(all_entries(before), 2)} ^ {*work.counted(all_entries(after), 2)})
    notes = list(_describe_list_precedence(changed, after, now_ms))
    if rollups is None:
        return notes
    corrected_ms = _find_correction(changed, before, after, now_ms)
    new = _find_new_prices(before, after, now_ms)
    task_count = bool(new) + (corrected_ms is not None)
    run_task = partial(rollups.run_in_scope, CLUSTER_WIDE, seconds / max(1, task_count))
    try:
        if corrected_ms is not None:
            old, total = await run_task("totals", corrected_ms, *map(pack_prices, (before, after)))
            since = f" since {format_utc(corrected_ms)}" if corrected_ms else ""
            notes.append(
                f"past bills are repriced: their total{since} was {_format_cost(old, before)}, "
                f"and is now {_format_cost(total, after)}; budgets keep what they have counted"
            )
        if new:
            since_ms = _last_end_ms(after, new, now_ms)
            cost, first_ms, used = await run_task("unbilled", since_ms, now_ms, pack_prices(after))
            if cost:
                needed = _select_needed(new, set(map(tuple, used)))
                notes.append(_describe_unbilled(needed, _format_cost(cost, after), first_ms))
    except RaftallocError, TimeoutError:
        notes.append(
            "the prices are stored, but the usage history could not be read in time; "
            "`raftalloc analyze cost` shows the bills, and the usage without a price"
        )
    return notes


def _find_correction(
    changed: list[Entry], before: PricesSet, after: PricesSet, now_ms: int
) -> int | None:
    """Return the earliest past time whose bills an edit can change, or None."""
    times = [each.effective_ms for each in changed]
    times += [each.until_ms for each in {*before.earlier_zones} ^ {*after.earlier_zones}]
    if before.currency and before.currency.upper() != after.currency.upper():
        times.append(0)
    return min((each for each in times if each < now_ms), default=None)


def _find_new_prices(before: PricesSet, after: PricesSet, now_ms: int) -> list[Entry]:
    """Return the prices that start now, and whose names had none."""
    earlier = in_force(all_entries(before), now_ms)
    return [
        each
        for key, each in in_force(all_entries(after), now_ms + 1).items()
        if key not in earlier and each.effective_ms >= now_ms and not is_discount(each)
    ]


def _last_end_ms(prices: PricesSet, new: list[Entry], now_ms: int) -> int:
    """Return when a price of the same kind or provider last ended. A date before that would reprice usage."""
    subjects = {key_of(each)[0] for each in new}
    ends = (each for each in all_entries(prices) if each.is_ended and key_of(each)[0] in subjects)
    return max((each.effective_ms for each in ends if each.effective_ms < now_ms), default=0)


def _select_needed(new: list[Entry], used: set[tuple[str, ...]]) -> list[Entry]:
    """Return the prices that cover unbilled usage. A date on any other could reprice billed usage."""
    general = {(name, "") for name, _ in used}
    covering = [
        each
        for each in new
        if key_of(each)[:2] in used
        or (isinstance(each, TokenPrice) and key_of(each)[:2] in general)
    ]
    return covering or new  # Another name of the model may have the price.


def _describe_unbilled(new: list[Entry], cost: str, first_ms: int) -> str:
    names = [describe_name(each) for each in new if not is_imported(each)]
    more = f" and {len(names) - NAMES_MAX} more" if names[NAMES_MAX:] else ""
    command = f"set {', '.join(names[:NAMES_MAX])}{more} again" if names else "repeat the import"
    return (
        f"earlier usage had no price, and would cost {cost}; "
        f"to bill it, {command} with `--effective {format_exact_time(first_ms)}`"
    )


def _describe_list_precedence(changed: list[Entry], after: PricesSet, now_ms: int) -> Iterator[str]:
    """Warn of the general token prices, and the discounts, that cover less than they seem to."""
    lists = summarize_imports(after.token_prices, now_ms)
    imported = {each.provider for each in lists if each.dimension == LIST}
    stored = set(after.token_prices)
    added = [each for each in changed if each in stored and isinstance(each, TokenPrice)]
    general = [each for each in added if not (each.model or each.source or each.is_ended)]
    for provider in sorted(
        {each.provider for each in general if each.dimension in TOKEN_DIMENSIONS} & imported
    ):
        yield (
            f"the list prices of {provider} win over its general price, which covers only what the "
            "list lacks; to change a listed model's price, set it with --model"
        )
    for provider in sorted(
        {each.provider for each in general if each.dimension == DISCOUNT and each.picos} - imported
    ):
        yield f"the discount lowers only list prices, and {provider} has none; see `raftalloc price import`"


def _format_cost(cost: float, prices: PricesSet) -> str:
    amount = f"{cost:,.2f}" if cost >= 1 or not cost else f"{cost:.9f}".rstrip("0").ljust(4, "0")
    return f"{amount} {prices.currency}".rstrip()
