"""Describe a change of the price list. Prices are matched by name and date, since their positions shift."""

from typing import TYPE_CHECKING, NamedTuple

from raftalloc.audit.summaries import UNSET, quote
from raftalloc.audit.units import display_price
from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, NAMES, Price, TokenPrice
from raftalloc.core.model.quotas.calendars import format_utc

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.core.model.accounting.costs import PricesSet


class _Entry(NamedTuple):
    price: str
    source: str = ""

    def with_source(self) -> str:
        return f"{self.price} from {quote(self.source)}" if self.source else self.price


_Timeline = dict[int, _Entry]
"""The prices of one name, by effective time."""


def describe_price_change(after: PricesSet, before: PricesSet) -> str:
    """List the differences, as `openai:input_tokens of gpt-4o from 2027-01-15: 2.5 -> 2`."""
    settings = (
        ("currency", before.currency, after.currency),
        ("timezone", before.timezone, after.timezone),
    )
    parts = [f"{name}: {quote(old)} -> {quote(new)}" for name, old, new in settings if old != new]
    earlier = _timelines(before)
    later = _timelines(after)
    for name in earlier | later:
        parts += _compare(name, earlier.get(name, {}), later.get(name, {}))
    return ", ".join(parts) or "unchanged"


def _timelines(prices: PricesSet) -> dict[str, _Timeline]:
    timelines: dict[str, _Timeline] = {}
    for price in prices.prices:
        name = quote(":".join(filter(None, (price.kind, price.node_class))))
        timelines.setdefault(name, {})[price.effective_ms] = _Entry(_display(price))
    for rate in prices.token_prices:
        if rate.dimension == NAMES:
            continue
        name = quote(f"{rate.provider}:{rate.dimension}")
        if rate.model:
            name += f" of {quote(rate.model)}"
        timelines.setdefault(name, {})[rate.effective_ms] = _Entry(_display(rate), rate.source)
    return timelines


def _display(price: Price | TokenPrice) -> str:
    if price.is_ended:
        return UNSET
    if isinstance(price, TokenPrice) and price.dimension == LIST:
        return quote(price.source)
    if isinstance(price, TokenPrice) and price.dimension == DISCOUNT:
        return f"{display_price(100 * price.picos)}%"
    return display_price(price.picos)


def _compare(name: str, before: _Timeline, after: _Timeline) -> Iterator[str]:
    for at_ms in sorted(before | after):
        if before.get(at_ms) == after.get(at_ms):
            continue
        # A price with a new date replaces the one that would have applied then.
        applied_ms = max((each for each in before if each <= at_ms), default=at_ms)
        old = before.get(applied_ms, _Entry(UNSET))
        new = after.get(at_ms, _Entry(UNSET))
        date = f" from {format_utc(at_ms).removesuffix('T00:00:00Z')}" if at_ms else ""
        if old.price == new.price:
            yield f"{name}{date}: {old.with_source()} -> {new.with_source()}"
        else:
            yield f"{name}{date}: {old.price} -> {new.price}"
