"""Typed texts are split and cleaned before they are parsed, and money is rounded in one way."""

import pytest

from raftalloc.cli.commands.analyze.text import _money
from raftalloc.client.model.budgets import parse_budget, split_budgets
from raftalloc.client.model.model_lists import parse_models
from raftalloc.errors import InvalidRequest
from raftalloc.values.selectors import separate_conditions


@pytest.mark.parametrize(
    ("text", "budgets"),
    [
        ("", []),
        ("50/day, 300/month", ["50/day", "300/month"]),
        ("50/day,300/month,", ["50/day", "300/month"]),
        ("1,000 / day ; $ 30,000/month", ["1,000/day", "$30,000/month"]),
        ("50/day, refuse, warn = 50% 300/month", ["50/day, refuse, warn=50%", "300/month"]),
        ("10h/5h,preempt 100 hours/month", ["10h/5h,preempt", "100 hours/month"]),
        ("5 10/day", ["5", "10/day"]),
        ("500 USD/month", ["500 USD/month"]),
        ("USD 500/month", ["USD 500/month"]),
        ("5€ 50€/day", ["5€", "50€/day"]),
        ("1h/1h +5h/day PT9H/week", ["1h/1h", "+5h/day", "PT9H/week"]),
        ("50/day none", ["50/day", "none"]),
    ],
)
def test_budgets_are_split_before_each_amount(text, budgets):
    assert split_budgets(text) == budgets


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("500 USD/month", "currency"),
        ("USD 500/month", "currency"),
        ("50/day, 300/month", "second budget"),
    ],
)
def test_invalid_budget_names_its_cause(text, cause):
    with pytest.raises(InvalidRequest, match=cause):
        parse_budget("cost", text, field="cost")


@pytest.mark.parametrize("text", ['"gpt-5*", "o3"', "'gpt-5*, o3'", "\u201cgpt-5*\u201d,o3"])
def test_quotes_are_not_part_of_a_model(text):
    assert parse_models(text, field="models") == ("gpt-5*", "o3")


@pytest.mark.parametrize(
    ("text", "separated"),
    [
        ("zone=eu role=batch", "zone=eu,role=batch"),
        ("zone = eu  size >= 3 !spot", "zone = eu,size >= 3,!spot"),
        ("zone=eu rack not in (a, b) os!=arm", "zone=eu,rack not in (a, b),os!=arm"),
        ("model=Tesla T4, zone in (a, b)", "model=Tesla T4, zone in (a, b)"),
    ],
)
def test_spaces_separate_conditions_but_not_the_words_of_a_value(text, separated):
    assert separate_conditions(text) == separated


@pytest.mark.parametrize(
    ("amount", "text"),
    [(0, "0.00"), (0.045, "0.05"), (0.125, "0.13"), (1234.565, "1,234.57"), (0.00125, "0.0013")],
)
def test_half_a_cent_is_rounded_up_as_in_the_browser(amount, text):
    assert _money(amount) == text
