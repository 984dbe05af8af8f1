"""The summary of a price change names only the prices that changed."""

from dataclasses import replace

import pytest

from raftalloc.audit.prices import describe_price_change
from raftalloc.core.model.accounting.costs import PricesSet, TokenPrice

LISTED = TokenPrice("openai", "input_tokens", 25 * 10**11, "gpt-4o", source="openai")
OWN = replace(LISTED, picos=2 * 10**12, source="")
DATED = replace(OWN, effective_ms=1_799_971_200_000)


def price_list(prices, currency="USD"):
    return PricesSet((), (*prices, replace(LISTED, model="o3")), currency)


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        ([LISTED], [LISTED, DATED], "gpt-4o from 2027-01-15: 2.5 -> 2"),
        ([LISTED, DATED], [LISTED], "gpt-4o from 2027-01-15: 2 -> (unset)"),
        ([LISTED], [OWN], "gpt-4o: 2.5 -> 2"),
        ([LISTED], [replace(LISTED, source="")], "gpt-4o: 2.5 from openai -> 2.5"),
        ([], [replace(OWN, model="a, b")], '"a, b": (unset) -> 2'),
    ],
)
def test_prices_are_compared_by_name_and_date(before, after, change):
    summary = describe_price_change(price_list(after), price_list(before))
    assert summary == f"openai:input_tokens of {change}"


def test_change_of_currency_names_no_price():
    assert describe_price_change(price_list([], "EUR"), price_list([])) == "currency: USD -> EUR"
