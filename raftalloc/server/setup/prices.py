"""Prices, their currency and time zone.

The file is sent as one patch, which the leader dates and merges. A plan previews that merge.
"""

from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Any, Final

from raftalloc.api.v1 import analytics_pb2, ledger_pb2
from raftalloc.client.client import Client
from raftalloc.client.model.price_tables import parse_price_table
from raftalloc.client.model.prices import (
    FROM,
    Price,
    add_deletion,
    all_prices,
    price_amount,
    price_key,
    to_price_list,
    to_price_patch,
)
from raftalloc.config import Config
from raftalloc.core.model.accounting.costs import LIST
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.server.convert.costs import parse_set_prices
from raftalloc.server.edits.price_merge import prices_in_force, related_keys
from raftalloc.server.edits.prices import mark_implied_dates, resolve_prices
from raftalloc.server.setup.handler import Context, Entries, Entry, Handler, Step
from raftalloc.values.times import format_exact_time

Item = Price | tuple[str, str]
"""A price, or the name and value of a setting."""
_NAMES_MAX: Final = 5


class PriceHandler(Handler[Item]):
    """Adds and changes the prices that the file names."""

    section = "prices"
    permission = access.MANAGE_QUOTAS

    def parse(self, config: Config) -> Entries[Item]:
        section = config.setup[self.section]
        with section.locate_errors("prices", "."):
            prices = parse_price_table(section.settings)
            parse_set_prices(analytics_pb2.SetPricesRequest(prices=prices))
        return _entries(prices)

    async def read(self, client: Client) -> Entries[Item]:
        return _entries(mark_implied_dates(await client.analytics.get_prices()))

    def resolve(self, wanted: Entries[Item], context: Context) -> Entries[Item]:
        stored = _to_list(context.current.get(self.section, {}))
        patch = self._build_patch(wanted, context)
        now_ms = _estimate_now(stored)
        try:
            merged = resolve_prices(patch, stored, now_ms, context.gpu_models).prices
            parse_set_prices(analytics_pb2.SetPricesRequest(prices=merged))
        except InvalidRequest as error:
            setting = "currency" if error.field == "currency" else ""
            section = context.config.setup[self.section]
            raise section.error(setting, error.problem, error.remedy) from error
        context.notes += _describe_repricing(patch, now_ms)
        context.notes += _describe_zone_change(stored.timezone, merged.timezone)
        return _describe(stored, merged, now_ms)

    def _build_patch(self, wanted: Entries[Item], context: Context) -> analytics_pb2.PricePatch:
        given = _to_list(wanted)
        patch = to_price_patch(given)
        patch.from_file = True
        if context.prunes(self.section):
            patch.currency = given.currency
            patch.timezone = given.timezone
            for price in _find_omitted(_to_list(context.current.get(self.section, {})), given):
                add_deletion(patch, price, price.effective_ms)
        return patch

    def export(self, entries: Entries[Item]) -> dict[str, Any]:
        document: dict[str, Any] = {}
        for entry in sorted(
            entries.values(), key=lambda each: getattr(each.request, "effective_ms", 0)
        ):
            *tables, key = _path(entry.request)
            table = document
            for name in tables:
                table = table.setdefault(name, {})
            table[key] = entry.settings["value"]
        return {self.section: document}

    def commands(self, requests: list[Item]) -> Iterable[Command]:
        return [parse_set_prices(_build_request(requests))]

    def steps(
        self, changed: Entries[Item], deleted: Entries[Item], context: Context
    ) -> Iterator[Step]:
        patch = self._build_patch(self.parse(context.config), context)
        request = analytics_pb2.EditPricesRequest(patch=patch)
        yield Step([*changed, *deleted], lambda client: client.analytics.edit_prices(request))


def _estimate_now(stored: analytics_pb2.PriceList) -> int:
    """Return a time after the undated changes. The cluster's clock may be ahead of this machine's."""
    changed_ms = [each.effective_ms for each in all_prices(stored) if each.is_date_implied]
    return max(SystemClock().wall_ms(), max(changed_ms, default=0) + 1)


def _find_omitted(
    stored: analytics_pb2.PriceList, given: analytics_pb2.PriceList
) -> Iterator[Price]:
    """Yield the names and the dated changes that a file omits. Its names keep their undated history."""
    named = {key for each in all_prices(given) for key in related_keys(each)}
    dated = {(price_key(each), each.effective_ms) for each in all_prices(given)}
    for price in all_prices(stored):
        key = price_key(price)
        has_date = price.effective_ms and not price.is_date_implied
        if key not in named or (has_date and (key, price.effective_ms) not in dated):
            yield price


def _describe_repricing(patch: analytics_pb2.PricePatch, now_ms: int) -> Iterator[str]:
    deleted: list[Price] = [*patch.deleted_rates, *patch.deleted_token_rates]
    if names := [_name(each) for each in deleted if each.effective_ms <= now_ms]:
        more = f" and {len(names) - _NAMES_MAX:,} more" if names[_NAMES_MAX:] else ""
        yield (
            "pruning changes past bills, because past usage loses these prices: "
            f"{', '.join(names[:_NAMES_MAX])}{more}; a price that stays in the file keeps its bills"
        )


def _describe_zone_change(before: str, after: str) -> Iterator[str]:
    if (before or "UTC") != (after or "UTC"):
        remedy = (
            "" if after else f"; to keep the zone, add `timezone: {before}` to the file's prices"
        )
        yield (
            f"calendar budgets and billing months move from {before or 'UTC'} to {after or 'UTC'}; "
            f"each budget's current period keeps its spending{remedy}"
        )


def _describe(
    stored: analytics_pb2.PriceList, merged: analytics_pb2.PriceList, now_ms: int
) -> Entries[Item]:
    """Return the merged list's entries. A change from now has the name that it has in the file."""
    entries = _entries(merged)
    current = prices_in_force(all_prices(stored), now_ms)
    for price in all_prices(merged):
        if price.is_date_implied and price.effective_ms >= now_ms:
            settings = entries.pop(_name(price)).settings | {"from": "now"}
            undated = type(price).FromString(price.SerializeToString())
            undated.effective_ms = 0
            old = current.get(price_key(price))
            replaces = None if old is None else _replaced_entry(old)
            entries[_name(undated)] = Entry(settings, price, replaces=replaces)
    return entries


def _to_list(entries: Entries[Item]) -> analytics_pb2.PriceList:
    return _build_request([each.request for each in entries.values()]).prices


def _build_request(items: list[Item]) -> analytics_pb2.SetPricesRequest:
    settings = dict(each for each in items if isinstance(each, tuple))
    prices = (each for each in items if not isinstance(each, tuple))
    listed = to_price_list(prices, settings.get("currency", ""), settings.get("timezone"))
    return analytics_pb2.SetPricesRequest(prices=listed)


def _entries(prices: analytics_pb2.PriceList) -> Entries[Item]:
    entries: Entries[Item] = {}
    for name, value in (("currency", prices.currency), ("timezone", prices.timezone)):
        if value:
            entries[name] = Entry({"value": value}, (name, value))
    for price in all_prices(prices):
        entries[_name(price)] = Entry({"value": _value(price)}, price)
    return entries


def _replaced_entry(price: Price) -> Entry[Item]:
    start = format_exact_time(price.effective_ms) if price.effective_ms else "the start"
    return Entry({"value": _value(price), "from": start}, price)


def _name(price: Price) -> str:
    if isinstance(price, ledger_pb2.Rate):
        *tables, key = _path(price)
        return ".".join([*tables, key.casefold()])
    return ".".join(f'"{key}"' if "." in key else key for key in _path(price))


def _value(price: Price) -> int | float | str:
    amount = _to_number(price_amount(price))
    if isinstance(price, ledger_pb2.Rate) or not price.source:
        return amount
    return price.source if price.dimension == LIST else f"{amount}{FROM}{price.source}"


def _path(item: Item) -> list[str]:
    if isinstance(item, tuple):
        return [item[0]]
    date = format_exact_time(item.effective_ms).removesuffix("T00:00:00Z")
    period = ["changes", date] if item.effective_ms else []
    if isinstance(item, ledger_pb2.Rate):
        return [*period, "rates", ":".join(filter(None, (item.kind, item.node_class)))]
    return [*period, "token_rates", *filter(None, (item.provider, item.model, item.dimension))]


def _to_number(amount: Decimal) -> int | float | str:
    """Return a number, or text if a float would lose digits or need an exponent."""
    text = f"{amount:f}"
    return int(text) if text.isdecimal() else float(text) if repr(float(text)) == text else text
