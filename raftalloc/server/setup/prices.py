"""Prices, their currency and time zone. Each price is an object, but the list is written as a whole."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Any

from raftalloc.api.v1 import analytics_pb2, ledger_pb2
from raftalloc.client.client import Client
from raftalloc.client.model.price_tables import parse_price_table
from raftalloc.client.model.prices import FROM, Price, to_price_list
from raftalloc.client.stubs.prices import rewrite_prices
from raftalloc.config import Config
from raftalloc.core.model.accounting.costs import LIST
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.costs import parse_set_prices
from raftalloc.server.setup.handler import Context, Entries, Entry, Handler, Step
from raftalloc.values.times import format_exact_time

Item = Price | tuple[str, str]
"""A price, or the name and value of a setting."""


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
        return _entries((await client.analytics.get_prices()).prices)

    def resolve(self, wanted: Entries[Item], context: Context) -> Entries[Item]:
        result = super().resolve(wanted, context)
        try:
            self.commands([each.request for each in result.values()])
        except InvalidRequest as error:
            problem = f"together with the cluster's prices: {error.problem}"
            raise context.config.setup[self.section].error(
                "", problem, "add --prune to replace them"
            ) from error
        return result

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
        result = context.result[self.section]

        def rewrite(stored: analytics_pb2.PriceList) -> analytics_pb2.PriceList:
            entries = _entries(stored) | {name: result[name] for name in changed}
            kept = [each.request for name, each in entries.items() if name not in deleted]
            return _build_request(kept).prices

        yield Step([*changed, *deleted], lambda client: rewrite_prices(client.analytics, rewrite))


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
    for rate in prices.rates:
        *tables, key = _path(rate)
        amount = Decimal(rate.micros_per_hour * 10**6 + rate.picos_per_hour) / 10**12
        entries[".".join([*tables, key.casefold()])] = Entry({"value": _to_number(amount)}, rate)
    for each in prices.token_rates:
        amount = Decimal(each.micros_per_million) / 10**6
        name = ".".join(f'"{key}"' if "." in key else key for key in _path(each))
        price = _to_number(amount)
        if each.source:
            price = each.source if each.dimension == LIST else f"{price}{FROM}{each.source}"
        entries[name] = Entry({"value": price}, each)
    return entries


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
