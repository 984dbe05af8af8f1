"""Read the prices in a rates file, or in the `prices` section of a set-up file.

currency: USD
timezone: Europe/Berlin
rates: {cpu: 0.04, "gpu:a100": 3.5, disk: 0.08/month, "openai:input_tokens": 2.5}
token_rates: {openai: {gpt-small: {input_tokens: 0.1}}}
discounts: {openai: 15%}
changes: {2027-02-01: {rates: {cpu: 0.05, disk: ended}}}
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.prices import (
    ENDED,
    Price,
    parse_discounts,
    parse_token_rates,
    price_key,
    to_price_list,
)
from raftalloc.client.model.rate_limits import BILLED_DIMENSIONS
from raftalloc.client.model.usage import parse_rates
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import find_keyword
from raftalloc.values.times import to_fixed_epoch_ms

KEYS: Final = ("currency", "timezone", "rates", "token_rates", "discounts", "changes")


def parse_price_table(table: Mapping[str, Any]) -> analytics_pb2.PriceList:
    """Convert a table whose keys are among `KEYS`. The field of an InvalidRequest is a key's path."""
    rates = dict(_table(table, "rates"))
    # In TOML, a currency below the line [rates] belongs to that table.
    currency = rates.pop("currency", table.get("currency"))
    timezone = rates.pop("timezone", table.get("timezone"))
    prices = list(_parse_period({**table, "rates": rates}, 0))
    for date in (changes := _table(table, "changes")):
        try:
            period = _table(changes, date, field="")
            for key in period.keys() - {"rates", "token_rates", "discounts"}:
                raise InvalidRequest(key, "unknown key", "use rates, token_rates or discounts")
            prices += _parse_period(period, to_fixed_epoch_ms(date, field=""))
        except InvalidRequest as error:
            field = f"changes.{date}.{error.field}".removesuffix(".")
            raise InvalidRequest(field, error.problem, error.remedy) from error
    return to_price_list(prices, check_name(currency, field="currency", optional=True), timezone)


def _table(parent: Mapping[str, Any], key: str, field: str | None = None) -> Mapping[str, Any]:
    table = parent.get(key)
    if not isinstance(table, Mapping | None):
        raise InvalidRequest(
            key if field is None else field, "must be a mapping", "list one entry per line below it"
        )
    return table or {}


def _parse_period(table: Mapping[str, Any], effective_ms: int) -> Iterator[Price]:
    found: list[tuple[str, Price]] = [
        (f"token_rates.{each.provider}", each)
        for each in parse_token_rates(_table(table, "token_rates"))
    ]
    found += [("discounts", each) for each in parse_discounts(_table(table, "discounts"))]
    for name, value in _table(table, "rates").items():
        found += [(f"rates.{name}", each) for each in _parse_entry(name, value)]
    seen = set()
    for field, price in found:
        if price_key(price) in seen:
            raise InvalidRequest(field, "is specified twice", "specify each rate once")
        seen.add(price_key(price))
        price.effective_ms = effective_ms
        yield price


def _parse_entry(name: str, value: Any) -> list[Price]:
    """Convert a kind's price or table, or a name as `price set` takes it."""
    if value == ENDED:
        (price,) = _parse_entry(name, 0)
        price.is_ended = True
        return [price]
    (provider, _, dimension), (kind, _, node_class) = name.rpartition(":"), name.partition(":")
    if not provider:
        return [*parse_rates({name: value})]
    try:
        if find_keyword(dimension, BILLED_DIMENSIONS):
            return [*parse_token_rates({provider: {dimension: value}})]
        return [*parse_rates({kind: {node_class: value}})]
    except InvalidRequest as error:
        raise InvalidRequest(f"rates.{name}", error.problem, error.remedy) from error
