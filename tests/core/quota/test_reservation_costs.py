"""A reservation costs what a job of its size and length would."""

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import (
    Detached,
    Ended,
    Granted,
    Preempting,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.records import DONE, GRANTED, QUEUED
from raftalloc.core.model.rules import RULES_13, RULES_14
from raftalloc.core.model.scheduling.reservation_templates import (
    ExtendSeries,
    FireTrigger,
    ReservationNotBooked,
)
from raftalloc.core.query.budget_figures import budget_figures
from raftalloc.server.convert.budget_holders import BudgetHolders
from tests.core.quota.support import HOUR
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import Harness

DAY = 24 * HOUR
PRICES = {"cpu": 1, "gpu": {"T4": 1, "H100": 10}}
CHEAP = node("cheap", ("T4",) * 8, cpu=64_000)
DEAR = node("dear", ("H100",) * 8, cpu=64_000)
REFUSED = "BUDGET_EXCEEDED"


def cluster(budget="100/month", *, nodes=(DEAR,), changes=(), rules=RULES_14, **settings):
    """The clock starts at 01:00 on the first of a month."""
    quota = set_quota("t", budgets={"cost": budget}, **settings)
    return Harness(*nodes, set_prices(PRICES, None, *changes), quota, rules=rules, now_ms=HOUR)


def window(start, hours, gpus=1, agent="t", **settings):
    times = {"start_ms": start * HOUR, "duration_ms": hours * HOUR}
    return reserve(agent, gpu=gpus * 1_000, **times, **settings)


def job(hours=0, agent="t", **settings):
    return allocate(agent, duration_ms=hours * HOUR, **{"gpu": 1_000, **settings})


def book(harness, *arguments, **settings):
    outcome = harness.submit(window(*arguments, **settings))
    assert outcome.status == DONE, outcome
    return outcome.subject


def start(harness, *arguments, **settings):
    outcome = harness.submit(job(*arguments, **settings))
    assert outcome.status == GRANTED, outcome
    return outcome


def figures(harness, quota="t"):
    """Return what is spent, committed and available."""
    state = harness.state
    row = state.quotas.row(quota)
    found = budget_figures(state, row, state.budgets.stored(row)[0], state.now_ms)
    return [round(each / 10**9, 3) for each in (found.spent, found.committed, found.available)]


@pytest.mark.parametrize(
    "settings", [{}, {"earliest": True}, {"name": "n"}, {"priority": commands.CRITICAL}]
)
def test_window_is_refused_like_the_same_job(settings):
    harness = cluster()
    as_job = harness.submit(job(48, gpu=4_000)).rejection
    refusal = harness.submit(window(0, 48, 4, **settings)).rejection
    assert refusal.number("asked_time.cost") == 1_920 * 10**9
    assert (refusal.code, refusal.numbers[:3]) == (REFUSED, as_job.numbers[:3])
    assert not harness.state.reservations.by_id


def test_all_nodes_count_and_so_does_a_parent():
    harness = cluster("30/month", nodes=(CHEAP, DEAR))
    harness.submit(set_quota("u", parent="t"))
    assert code_of(harness.submit(window(2, 3, agent="u", nodes=2))) == REFUSED
    book(harness, 2, 2, agent="u", nodes=2)
    assert figures(harness) == [0, 22, 8]


def test_soft_budget_spends_but_refuses_nothing():
    harness = cluster(enforcement="soft")
    book(harness, 0, 48)
    harness.advance(20 * HOUR)
    assert figures(harness)[0] == 200


@pytest.mark.parametrize("budget", ["100/month", "100/day", "100/7d"])
def test_window_commits_then_spends_and_its_draws_cost_nothing_more(budget):
    harness = cluster(budget)
    number = book(harness, 3, 5, 2)
    assert figures(harness) == [0, 100, 0]
    assert code_of(harness.submit(job(1))) == REFUSED
    harness.advance_to(4 * HOUR)
    assert figures(harness) == [20, 80, 0]
    timed = start(harness, 1, reservation_id=number)
    assert harness.submit(commands.Renew(timed.subject, timed.token, "t", HOUR)).status == DONE
    start(harness, reservation_id=number)
    harness.advance_to(7 * HOUR)
    assert figures(harness) == [80, 20, 0]
    harness.advance_to(9 * HOUR)
    assert figures(harness) == [100, 0, 0]
    assert not harness.events(Preempting)


def test_booked_window_opens_and_serves_draws_under_a_spent_budget():
    harness = cluster()
    number = book(harness, 3, 5)
    harness.submit(set_quota("t", budgets={"cost": "1/month,preempt"}))
    harness.advance_to(4 * HOUR)
    start(harness, reservation_id=number)
    harness.advance_to(7 * HOUR)
    assert harness.events(ReservationOpened)
    assert not harness.events(Preempting)
    assert spent(harness.state, "t") == [40]


def test_kinds_that_are_not_reserved_cost_what_they_would_in_a_job():
    harness = cluster()
    number = book(harness, 0, 9)
    assert code_of(harness.submit(job(3, cpu=4_000, reservation_id=number))) == REFUSED
    start(harness, 2, cpu=4_000, reservation_id=number)
    assert figures(harness) == [0, 98, 2]


def test_other_budgets_count_only_draws():
    limits = {"budgets": {"gpu": "2h/month"}, "workflow_budgets": {"cost": "15"}}
    harness = Harness(DEAR, set_prices(PRICES), set_quota("t", **limits), now_ms=HOUR)
    number = book(harness, 0, 48, 4)
    assert harness.submit(job(2, reservation_id=number)).rejection.field == "workflow_id"
    start(harness, 1, reservation_id=number)
    harness.advance(5 * HOUR)
    assert (spent(harness.state, "t"), spent(harness.state, "t", "w")) == ([1], [10])


def test_draw_by_another_quota_is_paid_by_the_window_until_it_closes():
    harness = cluster()
    harness.submit(set_quota("u", budgets={"cost": "100/month"}))
    book(harness, 0, 2, shared_with=("u",))
    start(harness, agent="u")
    harness.advance(5 * HOUR)
    assert (spent(harness.state, "t"), spent(harness.state, "u")) == ([20], [30])


@pytest.mark.parametrize(("hours", "goes_on"), [(2, True), (3, False)])
def test_draw_outlives_its_window_only_if_the_budget_pays_the_rest(hours, goes_on):
    harness = cluster()
    number = book(harness, 1, 8, shared_with=("t",))
    start(harness, 8)
    book(harness, 1, 2, shared_with=("t",), changed_id=number)
    start(harness, hours)
    harness.advance(DAY)
    assert bool(harness.events(Detached)) == goes_on
    assert spent(harness.state, "t") == [100 if goes_on else 50]


def test_cancellation_frees_the_commitment_for_waiting_work():
    harness = cluster()
    number = book(harness, 0, 10)
    assert harness.submit(job(5, wait_ms=DAY)).status == QUEUED
    harness.advance(HOUR)
    harness.submit(commands.CancelReservation(number))
    assert harness.last_events(Granted)
    assert figures(harness) == [10, 50, 40]


def test_window_commits_in_the_periods_that_it_covers():
    harness = cluster("100/day")
    book(harness, 40, 16)  # 8 hours on each of two days
    assert figures(harness) == [0, 0, 100]
    assert code_of(harness.submit(window(30, 3))) == REFUSED
    assert code_of(harness.submit(window(60, 3))) == REFUSED
    book(harness, 72, 10)
    book(harness, 60, 2)
    harness.advance_to(23 * HOUR)
    assert code_of(harness.submit(job(4))) == REFUSED
    start(harness, 3)
    harness.advance_to(DAY)
    assert figures(harness) == [0, 100, 0]


def test_long_window_must_fit_its_whole_days():
    assert code_of(cluster("239/day").submit(window(20, 6 * 24))) == REFUSED
    book(cluster("240/day"), 20, 6 * 24)


def test_rolling_budget_commits_from_one_period_before_the_start():
    harness = cluster("100/10h")
    book(harness, 30, 8)
    assert figures(harness) == [0, 0, 100]
    assert code_of(harness.submit(window(26, 3, 2))) == REFUSED
    book(harness, 50, 10)
    harness.advance_to(19 * HOUR)
    assert figures(harness) == [0, 0, 100]
    harness.advance_to(20 * HOUR)
    assert figures(harness) == [0, 80, 20]


def test_long_job_leaves_room_for_a_window_beyond_the_rolling_period():
    harness = cluster("150/10h")
    book(harness, 30, 10)
    assert code_of(harness.submit(job(40))) == REFUSED
    running = start(harness, 15)
    longer = commands.Renew(running.subject, running.token, "t", 25 * HOUR)
    assert code_of(harness.submit(longer)) == REFUSED


def test_each_occurrence_is_checked_when_it_is_booked():
    harness = cluster()
    series = harness.submit(window(0, 4, cron="0 9 * * *", timezone="UTC")).subject
    starts = tuple(day * DAY + 9 * HOUR for day in (0, 1, 2, 31))
    harness.submit(ExtendSeries(series, starts))
    assert harness.values(ReservationMade, "start_ms") == [*starts[:2], starts[3]]
    assert harness.values(ReservationNotBooked, "code") == [REFUSED]
    harness.submit(set_quota("t", budgets={"cost": "120/month"}))
    harness.advance_to(starts[2])
    assert len(harness.events(ReservationOpened)) == 3


def test_conditional_reservation_is_checked_when_it_fires():
    harness = cluster()
    book(harness, 0, 8, trigger="go", wait_ms=DAY)
    running = start(harness, 5)
    harness.submit(FireTrigger("go"))
    assert harness.values(ReservationNotBooked, "code") == [REFUSED]
    harness.release(running.subject)
    harness.advance(HOUR)
    assert harness.events(ReservationOpened)


@pytest.mark.parametrize("new_start", [5, 6], ids=["in place", "booked anew"])
def test_change_is_checked_only_for_its_growth(new_start):
    harness = cluster()
    number = book(harness, 5, 8)
    assert code_of(harness.submit(window(new_start, 11, changed_id=number))) == REFUSED
    assert figures(harness) == [0, 80, 20]
    book(harness, 5, 5, 2, changed_id=number)
    harness.submit(set_quota("t", budgets={"cost": "10/month"}))
    book(harness, new_start, 9, changed_id=number)
    assert figures(harness)[1] == 90


def test_standing_reservation_needs_a_balance_and_is_never_ended():
    harness = cluster()
    number = book(harness, 0, 0)
    assert figures(harness) == [0, 0, 100]
    draw = start(harness, reservation_id=number)
    ordinary = start(harness)
    harness.advance(10 * HOUR)
    assert harness.values(Ended, "allocation_id") == [ordinary.subject]
    harness.release(draw.subject)
    start(harness, 1, reservation_id=number)
    assert code_of(harness.submit(window(0, 0))) == REFUSED


def test_window_pays_each_price_from_its_time():
    harness = cluster("1000/month", changes=[(5 * HOUR, {"gpu": {"H100": 30}}, {})])
    number = book(harness, 3, 4, 2)
    assert figures(harness)[1] == 160
    harness.advance_to(4 * HOUR)
    start(harness, 3, reservation_id=number)
    assert figures(harness)[:2] == [20, 140]
    harness.advance_to(6 * HOUR)
    harness.submit(node("dear", ("T4",) * 8, cpu=64_000))
    harness.advance_to(8 * HOUR)
    assert spent(harness.state, "t") == [102]


@pytest.mark.parametrize("budget", ["1000/month", "1000/10h"])
@pytest.mark.parametrize(("is_step", "expected"), [(False, 86), (True, 5.5)])
def test_outage_charges_a_window_until_its_end_and_a_clock_step_does_not(budget, is_step, expected):
    harness = cluster(budget, changes=[(3 * HOUR, {"gpu": {"H100": 30}, "cpu": 2}, {})])
    start(harness, cpu=1_000, reservation_id=book(harness, 0, 4))
    book(harness, 2, 1)  # It never opens.
    book(harness, 7, 2)
    harness.advance(HOUR // 2)
    harness.submit_at(8 * HOUR, commands.TakeLead("r2", 8 * HOUR - harness.now_ms, is_step))
    assert figures(harness)[:2] == [expected, 30]


def test_moved_quota_takes_its_window_along():
    harness = cluster()
    harness.submit(set_quota("other", budgets={"cost": "100/month"}), set_quota("u", parent="t"))
    book(harness, 0, 5, agent="u")
    harness.advance(HOUR)
    harness.submit(set_quota("u", parent="other"))
    harness.advance(HOUR)
    assert (figures(harness), figures(harness, "other")) == ([10, 0, 90], [10, 30, 60])


def test_moved_window_pays_for_each_card_where_it_is():
    harness = cluster("1000/month", nodes=(CHEAP,))
    number = book(harness, 0, 10, 2)
    start(harness, 2, reservation_id=number)
    harness.submit(DEAR, commands.Drain("cheap", DAY))
    assert harness.values(ReservationMoved, "node_id") == ["dear"]
    harness.advance(2 * HOUR)
    assert figures(harness)[:2] == [22, 160]


def test_window_at_risk_is_free_but_stays_committed():
    harness = cluster()
    book(harness, 0, 10)
    harness.advance(2 * HOUR)
    harness.submit(commands.Drain("dear", DAY))
    harness.advance(3 * HOUR)
    assert figures(harness) == [20, 80, 0]
    harness.submit(commands.Uncordon("dear"))
    harness.advance(HOUR)
    assert figures(harness) == [30, 40, 30]


@pytest.mark.parametrize(("budget", "is_moved"), [("99/month", False), ("100/month", True)])
def test_rival_moves_a_window_only_to_a_node_that_it_can_afford(budget, is_moved):
    harness = cluster(budget, nodes=(CHEAP,))
    book(harness, 5, 10)
    harness.submit(DEAR)
    rival = harness.submit(window(5, 1, 8, agent="rival", gpu_models=("T4",)))
    assert (rival.status == DONE) == bool(harness.events(ReservationMoved)) == is_moved


def test_holders_name_the_window_and_not_its_draws():
    harness = cluster(nodes=(CHEAP, DEAR))
    number = book(harness, 0, 5, nodes=2)
    start(harness, 4, reservation_id=number)
    running = start(harness, 2, gpu_models=("T4",))
    state = harness.state
    row = state.quotas.row("t")
    holders, others = BudgetHolders(state, row, None, state.now_ms).largest(
        row, state.budgets.stored(row)[0]
    )
    listed = [(each.reservation_id, each.allocation_id, each.committed / 10**9) for each in holders]
    assert (listed, others) == ([(number, 0, 55), (0, running.subject, 2)], 0)


def test_earlier_reservation_spends_from_the_upgrade_and_preempts_nothing():
    harness = cluster(rules=RULES_13)
    number = book(harness, 0, 48, 4)
    start(harness, 3, reservation_id=number)
    start(harness)
    harness.advance(HOUR)
    assert figures(harness) == [20, 20, 60]
    harness.submit(commands.SwitchRules(RULES_14))
    harness.advance(HOUR)
    assert figures(harness) == [70, 46 * 40, 0]
    assert not harness.events(Preempting)
