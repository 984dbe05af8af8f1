"""Budgets, reports and simulations equal an independent ledger, and only a past date changes a bill."""

from collections import Counter
from fractions import Fraction

import pytest

from raftalloc.core.model.accounting import call_prices
from raftalloc.server.edits.prices.merge import PriceHistory
from tools.money.checks import Mismatch
from tools.money.ledger import DAY_MS, HOUR_MS, NEVER, Booking, Job, Ledger, period_bounds
from tools.money.prices import Edit, Price, PriceList
from tools.money.routes import find_undrawn
from tools.money.rpcs import STEPS, WITHOUT_EFFECT, find_unsent, list_writes
from tools.money.steps import periods, prices, quotas, work
from tools.money.workload import run_seed

HEAVY_SEEDS = [pytest.param(seed, marks=pytest.mark.heavy) for seed in range(3, 40)]


@pytest.mark.parametrize("seed", [0, 1, 2, *HEAVY_SEEDS])
def test_money_equals_the_ledger(seed):
    counts = run_seed(seed)
    assert counts["job"]
    assert counts["Throttle/Acquire"]


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_the_step_of_each_write_rpc_gets_it_accepted():
    counts = Counter()
    for seed in range(10):
        if unsent := find_unsent(counts):
            # Some steps need work, a budget or a closed node to act on.
            first = ["Allocator/Allocate", "Quotas/ApplyQuotas", "Fleet/Cordon"] * bool(seed)
            counts += run_seed(seed, steps=[STEPS[name][0] for name in (*first, *unsent * 2)])
    assert find_unsent(counts) == []


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_every_route_to_the_prices_is_drawn():
    counts = Counter()
    for seed in range(20):
        if find_undrawn(counts):
            counts += run_seed(seed, steps=[prices.edit] * 16)
    assert find_undrawn(counts) == []


def test_growth_of_a_budget_is_compared_with_its_bill():
    steps = [quotas.add_budget, work.allocate, periods.pass_time] * 5
    assert run_seed(0, steps=steps)["growth"]


def test_each_write_rpc_has_a_step_or_a_reason_why_it_cannot_affect_money():
    assert sorted([*STEPS, *WITHOUT_EFFECT]) == list_writes()


def test_a_new_route_to_the_prices_is_noticed():
    """Draw a new one in tools/money/edits.py, and then count it here."""
    routes = Counter(name.replace(".", " ").split()[0] for name in find_undrawn(Counter()))
    assert routes == {
        "PricePatch": 12,
        "PriceImport": 6,
        "file": 6,
        "manager": 5,
        "cli": 18,
    }


@pytest.mark.parametrize(
    ("owner", "name", "fault"),
    [(call_prices, "fill_gaps", dict), (PriceHistory, "covers_past", lambda *_: True)],
    ids=["free cached tokens", "a new price covers the past"],
)
def test_a_planted_fault_is_noticed(monkeypatch, owner, name, fault):
    monkeypatch.setattr(owner, name, fault)
    with pytest.raises(Mismatch):
        run_seed(0)


def test_periods_are_those_of_the_calendar():
    at_ms = 31 * DAY_MS + HOUR_MS  # Sunday, 1 February 1970
    days = [
        tuple(each // DAY_MS for each in period_bounds(period, at_ms))
        for period in ("day", "week", "month")
    ]
    assert days == [(31, 32), (25, 32), (31, 59)]


@pytest.mark.parametrize(("period", "length_ms"), [("day", 0), ("rolling", DAY_MS)])
def test_ledger_finds_a_job_that_a_scheduled_price_takes_over_budget(period, length_ms):
    ledger = Ledger(0, prices=PriceList((Price("gpu", "", 0, Fraction(1)),)))
    budget = ledger.add_budget("a", period, length_ms, Fraction(10))
    ledger.jobs = {
        1: Job("a", "", (("gpu", 1000),), 10 * HOUR_MS, 0),
        2: Job("a", "", (("gpu", 1000),), NEVER, 0),
    }
    assert not list(ledger.find_overspending({}))
    rise = Edit((Price("gpu", "", 9 * HOUR_MS, Fraction(3)),))
    ledger.set_prices(ledger.prices.edited(rise, 1))
    assert set(ledger.find_overspending({})) == {(budget, 2)}


def test_ledger_charges_a_window_once_however_much_is_drawn():
    ledger = Ledger(0, prices=PriceList((Price("gpu", "", 0, Fraction(1)),)))
    budget = ledger.add_budget("a", "day", 0, Fraction(10))
    capacity = Job("a", "", (("gpu", 4000),), 3 * HOUR_MS, 0)
    ledger.bookings = {1: Booking(capacity, 0, is_open=True, has_node=True)}
    ledger.jobs = {2: Job("a", "", (("gpu", 3000),), HOUR_MS, 0, reservation=1)}
    assert list(ledger.find_overspending({})) == [(budget, 2)]
    ledger.advance(5 * HOUR_MS)
    assert ledger.spent(budget, 0) == 12
