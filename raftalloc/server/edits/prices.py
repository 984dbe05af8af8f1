"""Resolve a patch of the price list."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.analytics_pb2 import EditPricesResponse, PriceList, TokenRate
from raftalloc.client.model.prices import Price, all_prices, price_amount, price_key, to_price_list
from raftalloc.core import work
from raftalloc.core.model.accounting.costs import (
    LIST_CURRENCIES,
    PRICE_DATES_MAX,
    PRICES_MAX,
    TOKEN_PRICES_MAX,
)
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server import validation
from raftalloc.server.convert.costs import FULL_LIST_REMEDY, parse_price_list
from raftalloc.server.edits.price_days import match_stored_dates
from raftalloc.server.edits.price_import import ImportedPrices
from raftalloc.server.edits.price_merge import is_imported, merge_prices
from raftalloc.server.status import UNKNOWN_PRICE
from raftalloc.values.zones import utc_day_start_ms

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1.analytics_pb2 import GetPricesResponse, PriceImport, PricePatch

IMPORTED_MAX: Final = 4 * TOKEN_PRICES_MAX
"""The most prices in an import. It may have more than the list holds, which then stores fewer."""


def check_price_patch(patch: PricePatch) -> None:
    """Raise InvalidRequest for a patch that cannot be merged. The result is checked again."""
    parse_price_list(PriceList(rates=patch.rates, token_rates=patch.token_rates))
    validation.max_items("patch.deleted_rates", patch.deleted_rates, PRICES_MAX)
    validation.max_items("patch.deleted_token_rates", patch.deleted_token_rates, TOKEN_PRICES_MAX)
    validation.time_ms("patch.day_start_ms", patch.day_start_ms)
    if patch.HasField("imported"):
        imported = patch.imported
        validation.required_name("patch.imported.limit", imported.limit)
        validation.required_name("patch.imported.provider", imported.provider)
        validation.time_ms("patch.imported.effective_ms", imported.effective_ms)
        validation.max_items("patch.imported.lenders", imported.lenders, TOKEN_PRICES_MAX)
        validation.max_items("patch.imported.token_rates", imported.token_rates, IMPORTED_MAX)


def mark_implied_dates(stored: GetPricesResponse) -> PriceList:
    """Return the list, with `is_date_implied` set on the changes that were made without a date."""
    for position in stored.implied_dates.rates:
        stored.prices.rates[position].is_date_implied = True
    for position in stored.implied_dates.token_rates:
        stored.prices.token_rates[position].is_date_implied = True
    return stored.prices


def resolve_prices(
    patch: PricePatch, stored: PriceList, now_ms: int, gpu_models: Sequence[str]
) -> EditPricesResponse:
    """Return the list after a patch, and what the patch did. Raises InvalidRequest or Rejected."""
    result = EditPricesResponse()
    currency = patch.currency if patch.HasField("currency") else stored.currency
    timezone = patch.timezone if patch.HasField("timezone") else stored.timezone
    if patch.day_start_ms:
        utc_ms = utc_day_start_ms(patch.day_start_ms, timezone)
        patch, instants = match_stored_dates(patch, all_prices(stored), utc_ms)
        result.day_instants_ms.extend(instants)
    prices = _delete(all_prices(stored), patch)
    _check_relabelling(prices, stored.currency, currency)
    given: list[Price] = [*patch.rates, *patch.token_rates]
    prices = merge_prices(prices, given, now_ms, from_file=patch.from_file, gpu_models=gpu_models)
    if patch.HasField("imported"):
        currency = _choose_import_currency(currency)
        imported = _parse_import(patch.imported)
        prices = imported.merge_into(prices, now_ms)
        result.kept_models.extend(sorted(imported.kept_models))
        result.needs_call_costs = not imported.has_flat
    result.prices.CopyFrom(to_price_list(prices, currency, timezone))
    _check_size(result.prices)
    replaced = _find_replaced(all_prices(stored), prices)
    result.replaced.CopyFrom(to_price_list(replaced, stored.currency, stored.timezone))
    return result


def _delete(prices: list[Price], patch: PricePatch) -> list[Price]:
    named: list[Price] = [*patch.deleted_rates, *patch.deleted_token_rates]
    deleted = {(price_key(each), each.effective_ms) for each in work.counted(named, 2)}
    found = set()
    kept = []
    for price in work.counted(prices, 3):
        key = price_key(price)
        matches = deleted & {(key, 0), (key, price.effective_ms)}
        found |= matches
        if not (matches or (patch.delete_imported and is_imported(price))):
            kept.append(price)
    if missing := deleted - found:
        key, at_ms = min(missing)
        name = validation.quote(":".join(filter(None, key)))
        date = f" from {format_utc(at_ms)}" if at_ms > 0 else ""
        remedy = "see `raftalloc price list`"
        raise Rejected(UNKNOWN_PRICE, f"{name} has no price{date}", remedy=remedy)
    return kept


def _check_relabelling(prices: Sequence[Price], before: str, after: str) -> None:
    """Refuse to show list prices, which are in USD, under another currency."""
    is_relabelled = after.upper() not in ("", before.upper(), *LIST_CURRENCIES)
    if is_relabelled and any(map(is_imported, prices)):
        problem = f"cannot be {validation.quote(after)}, because the imported prices are in USD"
        remedy = (
            "keep USD, or first run `raftalloc price delete --imported` and set converted prices"
        )
        raise InvalidRequest("currency", problem, remedy)


def _choose_import_currency(currency: str) -> str:
    if currency and currency.upper() not in LIST_CURRENCIES:
        problem = f"is {validation.quote(currency)}, but list prices are in USD"
        raise InvalidRequest("currency", problem, "convert them and use `raftalloc price set`")
    return currency or "USD"


def _parse_import(message: PriceImport) -> ImportedPrices:
    flat = [
        TokenRate(
            provider=message.limit,
            model=each.model,
            dimension=each.dimension,
            micros_per_million=each.micros_per_million,
            effective_ms=message.effective_ms,
        )
        for each in work.counted(message.token_rates, 3)
    ]
    lenders = dict(message.lenders)
    return ImportedPrices(message.limit, message.provider, lenders, flat, message.effective_ms)


def _check_size(prices: PriceList) -> None:
    dates = {each.effective_ms for each in all_prices(prices)} - {0}
    for count, limit, unit in (
        (len(dates), PRICE_DATES_MAX, "effective dates"),
        (len(prices.rates), PRICES_MAX, "prices of resources"),
        (len(prices.token_rates), TOKEN_PRICES_MAX, "API prices"),
    ):
        if count > limit:
            problem = f"the list is full, because it holds at most {limit:,} {unit}"
            raise InvalidRequest("prices", problem, FULL_LIST_REMEDY)


def _find_replaced(before: Sequence[Price], after: Sequence[Price]) -> list[Price]:
    """Return the operator's own prices that a change removed from the list."""

    def row(price: Price) -> tuple[object, ...]:
        return price_key(price), price.effective_ms, price_amount(price)

    kept = set(map(row, work.counted(after, 3)))
    return [
        each for each in work.counted(before, 3) if not (is_imported(each) or row(each) in kept)
    ]
