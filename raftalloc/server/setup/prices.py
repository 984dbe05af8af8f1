"""The `prices` section of a set-up file: prices, discounts, their currency and time zone.

The section is sent as one patch, which the leader dates and merges into its price list. A plan previews that.
"""

import shlex
from collections.abc import Iterable, Iterator
from dataclasses import replace
from decimal import Decimal
from typing import Any, NamedTuple

from raftalloc.api.v1 import analytics_pb2
from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.client.client import Client
from raftalloc.client.model.price_tables import parse_price_table
from raftalloc.client.model.prices import ENDED, to_price_patch
from raftalloc.config import Config
from raftalloc.core.model.accounting import price_history
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, NO_PRICES, Price, PricesSet
from raftalloc.core.model.accounting.price_history import all_entries, in_force, key_of, zone_at
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.costs import parse_price_list, parse_stored_prices, to_set_prices
from raftalloc.server.edits.prices.imports import summarize_imports
from raftalloc.server.edits.prices.resolve import resolve_prices
from raftalloc.server.setup.handler import Context, Entries, Entry, Handler, Step
from raftalloc.values.prices import PICO
from raftalloc.values.times import format_exact_time


class Item(NamedTuple):
    """One line of the section: a price, a discount, the currency or the time zone."""

    path: tuple[str, ...]  # Its nested keys in the file, such as ("rates", "gpu").
    effective_ms: int  # 0 if it has no date.
    price_list: PricesSet  # The whole list, because a command can only set all prices at once.


class PriceHandler(Handler[Item]):
    """Adds and changes the prices that the file names."""

    section = "prices"
    permission = access.MANAGE_QUOTAS

    def __init__(self) -> None:
        self._stored = NO_PRICES
        self._now_ms = 1  # `read` sets the cluster's time. Until then, every date is in the future.
        self._has_usage = False

    def parse(self, config: Config) -> Entries[Item]:
        section = config.setup[self.section]
        with section.locate_errors("prices", "."):
            return self._list_items(parse_price_list(parse_price_table(section.settings)))

    async def read(self, client: Client) -> Entries[Item]:
        response = await client.analytics.get_prices()
        self._stored = parse_stored_prices(response)
        self._now_ms = response.now_ms
        self._has_usage = response.has_usage
        return self._list_items(self._stored)

    def resolve(self, wanted: Entries[Item], context: Context) -> Entries[Item]:
        if self.section not in context.current:
            return wanted
        patch = self._build_patch(context)
        try:
            result = resolve_prices(
                patch, self._stored, self._now_ms, has_usage=self._has_usage, has_layers=False
            )
        except InvalidRequest as error:
            setting = "currency" if error.field == "currency" else ""
            section = context.config.setup[self.section]
            raise section.error(setting, error.problem, error.remedy) from error
        context.notes += result.notes
        zones = (zone_at(each, self._now_ms) for each in (self._stored, result.prices))
        context.notes += _describe_zone_change(*zones)
        context.notes += _advise_imports(self._stored, result.prices)
        return self._preview(result.prices)

    def _build_patch(self, context: Context) -> analytics_pb2.PricePatch:
        given = parse_price_table(context.config.setup[self.section].settings)
        patch = to_price_patch(given)
        patch.from_file = True
        patch.prune = context.prunes(self.section)
        if patch.prune:
            patch.timezone = given.timezone
        return patch

    def export(self, entries: Entries[Item]) -> dict[str, Any]:
        document: dict[str, Any] = {}
        for entry in sorted(entries.values(), key=lambda each: each.request.effective_ms):
            *tables, key = entry.request.path
            table = document
            for name in tables:
                table = table.setdefault(name, {})
            table[key] = entry.settings["value"]
        return {self.section: document}

    def commands(self, requests: list[Item]) -> Iterable[Command]:
        return [to_set_prices(requests[0].price_list)]

    def steps(
        self, changed: Entries[Item], deleted: Entries[Item], context: Context
    ) -> Iterator[Step]:
        request = analytics_pb2.EditPricesRequest(patch=self._build_patch(context))
        previewed = set(context.notes)

        async def edit(client: Client) -> None:
            notes = (await client.analytics.edit_prices(request)).notes
            context.notes += (each for each in notes if each not in previewed)

        yield Step([*changed, *deleted], edit, simulated=WhatIfStep(edit_prices=request))

    def _list_items(self, prices: PricesSet) -> Entries[Item]:
        """Return a price list's items by name. An imported list is one item, undated once in force."""
        settings = {"currency": prices.currency, "timezone": zone_at(prices, self._now_ms)}
        items = {
            name: Entry({"value": value}, Item((name,), 0, prices))
            for name, value in settings.items()
            if value
        }
        token_prices = tuple(summarize_imports(prices.token_prices, self._now_ms))
        for price in all_entries(replace(prices, token_prices=token_prices)):
            if price_history.is_imported(price) and price.effective_ms <= self._now_ms:
                price = replace(price, effective_ms=0)
            item = Item(_path(price), price.effective_ms, prices)
            items[_name(price)] = Entry({"value": _value(price)}, item)
        return items

    def _preview(self, merged: PricesSet) -> Entries[Item]:
        """Return the merged items. The merge dates each undated change, so rename those as the file has them."""
        items = self._list_items(merged)
        current = in_force(all_entries(self._stored), self._now_ms)
        for price in all_entries(merged):
            is_dated_by_merge = price.is_date_implied and price.effective_ms >= self._now_ms
            if not is_dated_by_merge or price_history.is_imported(price):
                continue
            dated_name, undated_name = _name(price), _name(replace(price, effective_ms=0))
            change = _with_start(items.pop(dated_name), "now")
            old = current.get(key_of(price))
            if old and price.is_ended:  # The plan shows this as a deletion of the old price.
                items.pop(_name(old), None)
                continue
            if old and (old_item := items.get(_name(old))):
                start = format_exact_time(old.effective_ms) if old.effective_ms else "the start"
                change = replace(change, replaces=_with_start(old_item, start))
            items[undated_name] = change
        return items


def _advise_imports(before: PricesSet, after: PricesSet) -> Iterator[str]:
    """Name the import that each new list needs, because a file lacks the list's flat prices."""
    known = {each.provider for each in before.token_prices if each.dimension == LIST}
    known.update(each.provider for each in after.token_prices if each.model and each.source)
    for each in after.token_prices:
        if each.dimension == LIST and not each.is_ended and each.provider not in known:
            option = ("--provider", each.source) if each.source != each.provider else ()
            command = shlex.join(("raftalloc", "price", "import", each.provider, *option))
            yield f"to price the calls to {each.provider} that carry no cost, also run `{command}`"


def _with_start(item: Entry[Item], start: str) -> Entry[Item]:
    return replace(item, settings=item.settings | {"from": start})


def _describe_zone_change(before: str, after: str) -> Iterator[str]:
    if (before or "UTC") != (after or "UTC"):
        remedy = f"; to keep the zone, add `timezone: {before}` to the file's prices"
        yield (
            f"calendar budgets and billing months move from {before or 'UTC'} to {after or 'UTC'}; "
            f"each budget's current period keeps its spending{'' if after else remedy}"
        )


def _name(price: price_history.Entry) -> str:
    """Return the dotted name by which a plan matches the file's item with the cluster's."""
    if isinstance(price, Price):
        *tables, key = _path(price)
        return ".".join([*tables, key.casefold()])
    return ".".join(f'"{key}"' if "." in key else key for key in _path(price))


def _value(price: price_history.Entry) -> int | float | str:
    amount = Decimal(price.picos) / PICO
    if price.is_ended:
        return ENDED
    if isinstance(price, Price):
        return _to_number(amount)
    if price.dimension == DISCOUNT:
        return f"{(amount * 100).normalize():f}%"
    return price.source if price.dimension == LIST else _to_number(amount)


def _path(price: price_history.Entry) -> tuple[str, ...]:
    date = format_exact_time(price.effective_ms).removesuffix("T00:00:00Z")
    period = ("changes", date) if price.effective_ms else ()
    if isinstance(price, Price):
        return *period, "rates", ":".join(filter(None, (price.kind, price.node_class)))
    if price.dimension == DISCOUNT:
        return *period, "discounts", price.provider
    return *period, "token_rates", *filter(None, (price.provider, price.model, price.dimension))


def _to_number(amount: Decimal) -> int | float | str:
    """Return a number, or text if a float would lose digits or need an exponent."""
    text = f"{amount:f}"
    if text.isdecimal():
        return int(text)
    return float(text) if repr(float(text)) == text else text
