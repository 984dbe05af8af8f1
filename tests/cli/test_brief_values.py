"""Times and money are rounded on a terminal, and exact elsewhere."""

import time
from decimal import ROUND_FLOOR

import pytest

from raftalloc.cli import output

NOW_MS = 1_700_000_000_000


@pytest.fixture
def brief(monkeypatch):
    monkeypatch.setattr(output, "is_brief", lambda: True)
    monkeypatch.setattr(time, "time_ns", lambda: NOW_MS * 10**6)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.2, "now"), (-20, "20s ago"), (270, "in 4m 30s"), (3598, "in 1h"), (260_000, "in 3d")],
)
def test_time_is_relative_and_rounded(brief, seconds, text):
    assert output.format_relative_time(NOW_MS + int(seconds * 1000)) == text


def test_past_state_keeps_its_timestamps(brief):
    assert output.format_relative_time(NOW_MS, is_past_state=True) == "2023-11-14 22:13:20Z"


@pytest.mark.parametrize(
    ("exact", "text"),
    [
        ("499.969622", "499.96"),
        ("500", "500"),
        ("0", "0"),
        ("0.000427", "0.00042"),
        ("0.0149", "0.014"),
        ("-0.004", "-0.004"),
    ],
)
def test_money_is_rounded_to_cents_but_never_to_zero(brief, exact, text):
    assert output.format_money(exact, ROUND_FLOOR) == text


def test_pipe_gets_exact_values():
    assert output.format_relative_time(NOW_MS) == "2023-11-14 22:13:20.000Z"
    assert output.format_money("499.969622") == "499.969622"
