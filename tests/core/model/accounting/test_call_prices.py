"""Which price each token of a call takes, before and after rules 14."""

from dataclasses import replace

import pytest

from raftalloc.core.model.accounting.call_prices_rules13 import end_rules_13
from raftalloc.core.model.accounting.costs import PricesSet, TokenPrice
from raftalloc.core.model.accounting.pricing import PriceTable, weigh

MILLION = 10**6
SWITCH_MS = 1_000


def price(dimension, amount, model="", **fields):
    return TokenPrice("llm", dimension, round(amount * 10**12), model, **fields)


LISTED = (
    price("list", 0, source="acme"),
    price("names", 0, "big", source="acme", pattern=r"^big(-\d{4}-\d\d-\d\d)?$"),
    price("input_tokens", 2, "big", source="acme"),
    price("output_tokens", 10, "big", source="acme"),
    price("cache_read_tokens", 0.5, "big", source="acme"),
)
PRIORITY_CALL = {
    "costed_input_tokens": MILLION,
    "costed_output_tokens": MILLION,
    "cost_nanos": 24 * 10**9,
}
"""It costs twice the flat price of 12."""


def current(*entries):
    return PricesSet((), entries, "USD", has_layers=True)


def cost(prices, model, bill, at_ms=SWITCH_MS):
    return weigh(PriceTable(prices, at_ms).of_calls("llm", model), tuple(bill.items())) / 10**12


@pytest.mark.parametrize("model", ["big", "big-2026-09-29", "BIG-20260929", "models/big"])
@pytest.mark.parametrize(
    "own",
    [
        price("cache_read_tokens", 0.2),
        price("input_tokens", 1),
        price("tokens", 1),
        price("cache_read_tokens", 0.05, "big"),
        price("requests", 0, "big-2026-09-29"),
    ],
)
def test_price_for_something_else_leaves_the_list_price(own, model):
    prices = current(*LISTED, own)
    assert cost(prices, model, PRIORITY_CALL) == 24
    assert cost(prices, model, {"input_tokens": MILLION, "output_tokens": MILLION}) == 12


def test_names_of_a_model_share_prices_and_the_exact_name_wins():
    prices = current(*LISTED, price("input_tokens", 1, "big"), price("tokens", 3, "big-2026-01-01"))
    names = ("big", "big-2026-01-01", "big-2026-02-02")
    assert [cost(prices, each, {"input_tokens": MILLION}) for each in names] == [1, 3, 1]
    assert [cost(prices, each, {"output_tokens": MILLION}) for each in names] == [3, 3, 3]


def test_general_price_covers_an_unlisted_model():
    assert cost(current(*LISTED, price("tokens", 7)), "tuned", {"input_tokens": MILLION}) == 7


@pytest.mark.parametrize(("dimensions", "expected"), [(1, 24 - 2 + 1), (2, 1 + 1)])
def test_correction_replaces_a_carried_cost_or_takes_its_tokens_off(dimensions, expected):
    names = ("input_tokens", "output_tokens")[:dimensions]
    own = (
        price(each, 1, "big", effective_ms=1, corrected_until_ms=2 * SWITCH_MS) for each in names
    )
    assert cost(current(*LISTED, *own), "big", PRIORITY_CALL) == expected


def test_rest_of_a_call_keeps_its_carried_cost_beside_own_input_and_output():
    prices = current(*LISTED, price("input_tokens", 1, "big"), price("output_tokens", 1, "big"))
    bill = {"input_tokens": MILLION, "costed_cache_read_tokens": MILLION, "cost_nanos": 10**9}
    assert cost(prices, "big", bill) == 2


def test_discount_lowers_carried_and_flat_costs_and_no_own_price():
    prices = current(*LISTED, price("discount", 0.15), price("cache_read_tokens", 1, "big"))
    assert cost(prices, "big", PRIORITY_CALL) == 20.4
    assert cost(prices, "big", {"output_tokens": MILLION}) == 8.5
    assert cost(prices, "big", {"cache_read_tokens": MILLION}) == 1


@pytest.mark.parametrize(
    ("dimension", "before", "after"),
    [("cache_read_tokens", 3, 3), ("cache_write_tokens", 3, 3.75), ("cache_write_1h_tokens", 3, 6)],
)
def test_cache_write_without_a_price_costs_more_from_the_switch_on(dimension, before, after):
    stored = PricesSet((), (price("input_tokens", 3), price("output_tokens", 15)), "USD")
    prices = end_rules_13(stored, SWITCH_MS)
    assert cost(prices, "m", {dimension: MILLION}, SWITCH_MS - 1) == before
    assert cost(prices, "m", {dimension: MILLION}) == after


def test_write_for_an_hour_does_not_take_the_price_of_a_short_one():
    prices = current(price("input_tokens", 3), price("cache_write_tokens", 3.75))
    assert cost(prices, "m", {"cache_write_1h_tokens": MILLION}) == 6


def test_cache_price_does_not_become_the_price_of_other_tokens():
    assert cost(current(price("cache_read_tokens", 1)), "m", {"input_tokens": MILLION}) == 0
    prices = current(price("input_tokens", 3), price("cache_write_tokens", 9))
    assert cost(prices, "m", {"output_tokens": MILLION}) == 3


def test_name_with_a_space_takes_a_price_under_either_spelling():
    for name in ("Qwen 2.5 7B", "Qwen_2.5_7B"):
        assert cost(current(price("tokens", 5, name)), "Qwen 2.5 7B", {"tokens": MILLION}) == 5


def released(*entries):
    imported = (each for each in LISTED if not each.pattern)
    return end_rules_13(PricesSet((), (*imported, *entries), "USD"), SWITCH_MS)


def test_time_before_the_switch_keeps_the_old_precedence():
    prices = released(price("cache_read_tokens", 0.05, "big", effective_ms=5))
    assert [cost(prices, "big", PRIORITY_CALL, at_ms) for at_ms in (4, 5, SWITCH_MS)] == [
        24,
        12,
        24,
    ]


@pytest.mark.parametrize("model", ["", "big"])
def test_later_correction_of_that_time_changes_only_what_it_names(model):
    prices = released(price("input_tokens", 1, "own"))
    correction = price(
        "cache_read_tokens", 0.05, model, effective_ms=5, corrected_until_ms=2 * SWITCH_MS
    )
    prices = replace(prices, token_prices=(*prices.token_prices, correction))
    for name in ("big", "big-2026-09-29"):
        assert cost(prices, name, PRIORITY_CALL, 6) == 24
    assert cost(prices, "own", {"cache_write_tokens": MILLION}, 6) == 1


def test_own_price_that_an_import_had_replaced_stays_replaced():
    own = price("input_tokens", 9, "small")
    imported = price("input_tokens", 1, "small", effective_ms=5, source="acme")
    prices = released(own, imported)
    billed = [cost(prices, "small", {"input_tokens": MILLION}, each) for each in (4, 5, SWITCH_MS)]
    assert billed == [9, 1, 1]
