"""Resolve a patch of the price list."""

from dataclasses import dataclass, field, replace

from raftalloc.api.v1.analytics_pb2 import PriceImport, PriceList, PricePatch
from raftalloc.client.model.prices import ENDED
from raftalloc.core.model.accounting.costs import (
    LIST,
    LIST_CURRENCIES,
    EarlierZone,
    PricesSet,
    TokenPrice,
)
from raftalloc.core.model.accounting.price_history import (
    Entry,
    all_entries,
    in_force,
    is_imported,
    key_of,
    zone_at,
)
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server import validation
from raftalloc.server.convert import costs
from raftalloc.server.edits.prices.days import BareDate
from raftalloc.server.edits.prices.imports import merge_import, summarize_imports
from raftalloc.server.edits.prices.merge import PriceHistory, usage_of, value_of
from raftalloc.server.status import UNKNOWN_PRICE
from raftalloc.values.zones import parse_zone, utc_day_start_ms


@dataclass(slots=True)
class Resolution:
    """The list after a patch. The other fields are those of `EditPricesResponse`."""

    prices: PricesSet
    notes: list[str] = field(default_factory=list)
    kept_models: list[str] = field(default_factory=list)
    has_flat_copy: bool = True
    day_instants_ms: list[int] = field(default_factory=list)


def resolve_prices(
    patch: PricePatch, stored: PricesSet, now_ms: int, *, has_usage: bool, has_layers: bool
) -> Resolution:
    """Merge a patch with the stored list. Raises InvalidRequest or Rejected."""
    costs.check_price_patch(patch)
    history = PriceHistory(all_entries(stored), now_ms, has_usage=has_usage, has_layers=has_layers)
    is_billed = has_usage and not history.is_first
    result = Resolution(_change_zone(patch, stored, history))
    zone = patch.timezone if patch.HasField("timezone") else zone_at(stored, patch.day_start_ms)
    day = BareDate(history, patch.day_start_ms, utc_day_start_ms(patch.day_start_ms, zone))
    deleted = costs.parse_price_names(patch)
    # A file's omissions never reach the past.
    prune = patch.prune or (patch.from_file and bool(deleted))
    if not prune:
        for name in day.match(deleted, key_of):
            _delete(history, name)
    if patch.delete_imported:
        for provider in sorted({each.provider for each in stored.token_prices if each.source}):
            history.end(TokenPrice(provider, LIST, 0, source=ENDED))
    given = costs.parse_price_list(PriceList(rates=patch.rates, token_rates=patch.token_rates))
    entries = day.match(_without_present_lists(given, stored, history), usage_of)
    if patch.from_file:
        entries = _keep_endings(entries, history)
    history.merge(entries, from_file=patch.from_file or prune, prune=prune)
    result.notes += _describe_skipped(entries, history)
    currency = _choose_currency(patch, stored.currency, history, is_billed=is_billed)
    if not any(each.source for each in stored.token_prices) and any(map(is_imported, history)):
        currency = currency or "USD"  # Naming it later would make the costs of past calls count.
    if patch.HasField("imported"):
        imported = PriceImport.FromString(patch.imported.SerializeToString())
        imported.effective_ms = day.match_import(imported.limit, imported.effective_ms)
        result.kept_models, result.has_flat_copy = merge_import(history, imported)
    result.prices = costs.with_entries(replace(result.prices, currency=currency), history)
    advice = "; `raftalloc price delete NAME --effective DATE` removes the other price of that date"
    costs.check_totals(result.prices.token_prices, advice)
    result.day_instants_ms = sorted(day.instants)
    return result


def _delete(history: PriceHistory, name: Entry) -> None:
    if isinstance(name, TokenPrice) and name.dimension == LIST:
        name = replace(name, source=ENDED)
    if not history.end(name):
        date = f" at {format_utc(name.effective_ms)}" if name.effective_ms else ""
        message = f"{validation.quote(costs.describe_name(name))} has no price{date}"
        raise Rejected(UNKNOWN_PRICE, message, remedy="see `raftalloc price list`")


def _without_present_lists(
    given: PricesSet, stored: PricesSet, history: PriceHistory
) -> list[Entry]:
    """Leave out the undated names of lists that have been imported, at whatever date."""
    shown = summarize_imports(stored.token_prices, history.now_ms)
    present = {
        replace(each, effective_ms=0, is_date_implied=False, corrected_until_ms=0)
        for each in shown
        if each.source
    }
    return [each for each in all_entries(given) if each not in present]


def _keep_endings(given: list[Entry], history: PriceHistory) -> list[Entry]:
    """Read a 0 at the instant of a deletion as that deletion. A reader without `is_ended` exports it so."""
    endings = {
        (key_of(each), each.effective_ms): replace(each, is_date_implied=False)
        for each in history
        if each.is_ended and each.is_date_implied
    }
    return [
        each if each.picos else endings.get((key_of(each), each.effective_ms), each)
        for each in given
    ]


def _describe_skipped(given: list[Entry], history: PriceHistory) -> list[str]:
    """Name the undated prices that a past change replaces, and that the time before it never had."""
    current = in_force(given, history.now_ms)
    ended = [each for each in given if not each.effective_ms and current.get(key_of(each)) != each]
    known = {(key_of(each), value_of(each)) for each in history} if ended else set()
    return [
        f"the undated price of {costs.describe_name(each)} is not applied: the time before its first "
        "change keeps its bills; to reprice that time, give the price a date"
        for each in ended
        if (key_of(each), value_of(each)) not in known and not is_imported(each)
    ]


def _change_zone(patch: PricePatch, stored: PricesSet, history: PriceHistory) -> PricesSet:
    """Let a new zone apply from the patch's date or from now. It replaces the later changes."""
    if not patch.HasField("timezone"):
        return stored
    zone = patch.timezone and parse_zone(patch.timezone)
    at_ms = patch.effective_ms or history.now_ms
    previous = zone_at(stored, at_ms - 1)
    if (zone or "UTC") == (previous or "UTC") and not patch.effective_ms and stored.earlier_zones:
        return stored  # A scheduled change stays.
    if not history.has_usage and at_ms <= history.now_ms:
        return replace(stored, timezone=zone, earlier_zones=())
    earlier = [each for each in stored.earlier_zones if each.until_ms < at_ms]
    if (zone or "UTC") != (previous or "UTC"):
        earlier.append(EarlierZone(previous, at_ms))
    return replace(stored, timezone=zone, earlier_zones=tuple(earlier))


def _choose_currency(
    patch: PricePatch, stored: str, history: PriceHistory, *, is_billed: bool
) -> str:
    """Return the currency after a patch. Raises InvalidRequest."""
    is_named = patch.HasField("currency") and bool(patch.currency or not patch.from_file)
    currency = patch.currency if is_named else stored
    is_dollars = currency.upper() in ("", *LIST_CURRENCIES)
    if patch.HasField("imported"):
        if not is_dollars:
            problem = f"is {validation.quote(currency)}, but list prices are in USD"
            raise InvalidRequest("currency", problem, "convert them and use `raftalloc price set`")
        return currency or "USD"
    if currency.upper() == stored.upper() or {currency.upper(), stored.upper()} <= {
        *LIST_CURRENCIES
    }:
        return currency
    if not is_dollars and any(map(is_imported, in_force(history, history.now_ms).values())):
        problem = f"cannot be {validation.quote(currency)}, because the imported prices are in USD"
        remedy = (
            "keep USD, or first run `raftalloc price delete --imported` and set converted prices"
        )
        raise InvalidRequest("currency", problem, remedy)
    if stored and is_billed and not 0 < patch.effective_ms < history.now_ms:
        problem = f"cannot change, because usage has been billed in {validation.quote(stored)}"
        remedy = (
            "keep it; if it was wrong, run `raftalloc price set --currency LABEL --effective DATE` "
            "with a past date, which relabels every bill and converts nothing"
        )
        raise InvalidRequest("currency", problem, remedy)
    return currency
