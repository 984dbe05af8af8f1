"""Budget periods, millisecond-exact accounting, and the effects of exhaustion."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.commands import Release, Renew, SetQueue, Tick
from raftalloc.core.model.events import (
    BudgetReached,
    BudgetRenewed,
    Ended,
    Granted,
    Preempting,
    Spared,
)
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.quotas.periods import DAY, EXHAUSTED, MONTH, ROLLING, WEEK
from raftalloc.core.model.quotas.quota_spec import PREEMPT, Budget
from raftalloc.core.model.records import GRANTED, QUEUED
from raftalloc.core.preemption import over_budget
from raftalloc.core.state.quotas.accounts import Account
from tests.core.oracle.budgets import start_of
from tests.core.quota.support import CPU_HOUR, HOUR, MINUTE, budgets
from tests.core.support.commands import allocate, code_of, node
from tests.core.support.harness import Harness
from tests.core.support.walk import Walk
from tests.marks import campaign
from tools.support.choices import SeededRandom

moments = st.integers(0, 4_102_444_800_000)  # until 2100


@given(moments, st.sampled_from((DAY, WEEK, MONTH)))
def test_period_ends_match_the_calendar(at_ms, period):
    end_ms = periods.period_end_ms(period, 0, at_ms)
    assert at_ms < end_ms
    assert start_of(period, end_ms) == end_ms
    assert start_of(period, end_ms - 1) == start_of(period, at_ms)
    assert end_ms - start_of(period, at_ms) <= periods.max_period_ms(period, 0)


@given(
    st.lists(st.tuples(st.integers(1, 40_000), st.integers(0, 5)), min_size=1, max_size=60),
    st.integers(60_000, 100_000),
)
def test_rolling_period_covers_its_whole_window(uses, length_ms):
    """Spending includes all usage within `length_ms`, and at most one extra step."""
    budget = Budget("cpu", 1 << 40, ROLLING, length_ms, warnings=())
    account = Account(budget, 0, periods.period_end_ms(ROLLING, length_ms, 0), 0)
    history, now_ms = [], 0
    for wait_ms, rate in uses:
        history.append((now_ms, account.rate))
        now_ms += wait_ms
        if 0 < account.due_ms() <= now_ms:
            account.renew(now_ms)
        spans = [
            sum(
                rate * max(0, end - max(begin, now_ms - span_ms))
                for (begin, rate), end in zip(
                    history, [*(at for at, _ in history[1:]), now_ms], strict=True
                )
            )
            for span_ms in (length_ms, length_ms + 2 * periods.step_ms(length_ms))
        ]
        assert spans[0] <= account.spent_at(now_ms) <= spans[1]
        account.set_rate(rate, now_ms)


@pytest.fixture
def harness() -> Harness:
    """A team with ten core-hours a day, and an agent type below it."""
    harness = Harness(oracle=True)
    harness.submit_at(0, node("n1", cpu=64_000), SetQueue(grace_ms=60_000))
    harness.submit_at(0, budgets("team", Budget("cpu", 10 * CPU_HOUR, DAY, at_zero=PREEMPT)))
    harness.submit_at(0, budgets("a", parent="team"))
    return harness


def reached_thresholds(harness: Harness) -> list[tuple[int, int]]:
    """Return `(thousandths, unit-seconds)` for each threshold reached in the last entry."""
    return [(event.thousandths, event.spent) for event in harness.last_events(BudgetReached)]


def test_thresholds_are_reported_at_the_exact_millisecond(harness):
    harness.submit_at(0, allocate("a", cpu=4000))
    harness.submit_at(2 * HOUR - 1, Tick())
    assert reached_thresholds(harness) == []
    harness.submit_at(2 * HOUR, Tick())
    assert reached_thresholds(harness) == [(800, 8 * CPU_HOUR)]
    harness.submit_at(2 * HOUR, Release(1, 1, "a"))
    harness.submit_at(9 * HOUR, allocate("a", cpu=2000))
    harness.submit_at(9 * HOUR + 45 * MINUTE - 1, Tick())
    assert reached_thresholds(harness) == []
    harness.submit_at(9 * HOUR + 45 * MINUTE, Tick())
    assert reached_thresholds(harness) == [(950, 95 * CPU_HOUR // 10)]


def test_simultaneous_thresholds_report_the_highest(harness):
    harness.submit_at(0, allocate("a", cpu=4000))
    harness.submit_at(0, budgets("team", Budget("cpu", CPU_HOUR, DAY)))
    harness.submit_at(HOUR, Tick())
    assert reached_thresholds(harness) == [(EXHAUSTED, 4 * CPU_HOUR)]


def test_exhausted_budget_preempts_after_the_grace_period(harness):
    harness.submit_at(0, allocate("a", cpu=10_000), allocate("a", cpu=10_000, protected=True))
    harness.submit_at(0, allocate("b", cpu=10_000))
    harness.submit_at(HOUR // 2, Tick())
    (victim,) = harness.last_events(Preempting)
    assert (victim.allocation_id, victim.deadline_ms) == (1, HOUR // 2 + 60_000)
    assert code_of(harness.submit_at(HOUR // 2, allocate("a", cpu=1))) == "BUDGET_EXCEEDED"
    harness.submit_at(HOUR // 2 + 60_000, Tick())
    assert [event.allocation_id for event in harness.last_events(Ended)] == [1]


def test_new_period_admits_pending_requests_and_spares_victims(harness):
    harness.submit_at(23 * HOUR, SetQueue(grace_ms=12 * HOUR), allocate("a", cpu=20_000))
    harness.submit_at(23 * HOUR + HOUR // 2, Tick())
    assert len(harness.last_events(Preempting)) == 1
    pending = harness.submit_at(
        23 * HOUR + HOUR // 2, allocate("a", cpu=1000, duration_ms=HOUR, wait_ms=HOUR)
    )
    assert pending.status == QUEUED
    assert pending.rejection is not None
    assert (pending.rejection.code, pending.rejection.field, pending.rejection.subject) == (
        "BUDGET_EXCEEDED",
        "duration_ms",
        "team",
    )
    assert dict(pending.rejection.numbers) == {
        "asked_time.cpu": 3_600_000,
        "left_time.cpu": 0,
        "budget_time.cpu": 36_000_000,
    }
    harness.submit_at(24 * HOUR, Tick())
    (renewed,) = harness.last_events(BudgetRenewed)
    assert (renewed.spent, renewed.ends_ms) == (20 * CPU_HOUR, 2 * DAY_MS)
    assert [event.allocation_id for event in harness.last_events(Spared)] == [1]
    assert [event.allocation_id for event in harness.last_events(Granted)] == [2]


def test_request_beyond_the_remaining_budget_is_rejected(harness):
    fits = allocate("a", cpu=5000, duration_ms=2 * HOUR)
    assert harness.submit_at(0, fits).status == GRANTED
    more = harness.submit_at(HOUR, allocate("a", cpu=5000, duration_ms=HOUR + 1))
    assert code_of(more) == "BUDGET_EXCEEDED"
    never = harness.submit_at(HOUR, allocate("a", cpu=10_001, duration_ms=HOUR, wait_ms=DAY_MS))
    assert code_of(never) == "BUDGET_EXCEEDED", "waiting cannot help"
    longer = harness.submit_at(HOUR, Renew(1, 1, "a", extension_ms=HOUR + 1))
    assert code_of(longer) == "BUDGET_EXCEEDED"
    assert harness.submit_at(HOUR, Renew(1, 1, "a", extension_ms=HOUR)).status != "REJECTED"


def test_short_request_overtakes_one_that_exceeds_the_remaining_budget(harness):
    harness.submit_at(0, allocate("a", cpu=64_000, duration_ms=60_000))
    long, short = (
        allocate("a", cpu=1000, duration_ms=hours * HOUR, wait_ms=DAY_MS // 2) for hours in (9, 2)
    )
    harness.submit_at(1, long, short)
    harness.submit_at(60_000, Tick())
    assert [event.request_id for event in harness.last_events(Granted)] == [3]


def test_changing_a_budget_keeps_its_spending(harness):
    harness.submit_at(0, allocate("a", cpu=5000))
    harness.submit_at(HOUR, budgets("team", Budget("cpu", 5 * CPU_HOUR, DAY)))
    assert reached_thresholds(harness) == [(EXHAUSTED, 5 * CPU_HOUR)]
    harness.submit_at(
        HOUR, budgets("team", Budget("cpu", 20 * CPU_HOUR, DAY), Budget("cpu", CPU_HOUR, WEEK))
    )
    (of_day, of_week) = harness.state.budgets.by_row[harness.state.quotas.row("team")]
    assert (of_day.spent_at(HOUR), of_week.spent_at(HOUR)) == (5 * CPU_HOUR * 1000, 0)


def test_soft_quota_only_reports_exhaustion(harness):
    harness.submit_at(0, budgets("team", Budget("cpu", CPU_HOUR, DAY, at_zero=PREEMPT), soft=True))
    harness.submit_at(0, allocate("a", cpu=1000))
    harness.submit_at(HOUR, allocate("a", cpu=1000))
    assert reached_thresholds(harness) == [(EXHAUSTED, CPU_HOUR)]
    assert harness.last_events(Granted)
    assert not harness.last_events(Preempting)


def test_mass_preemption_is_spread_over_entries(harness, monkeypatch):
    monkeypatch.setattr(over_budget, "VICTIMS_MAX", 2)
    harness.use_oracle = False  # the oracle expects all notices at once
    harness.submit_at(0, *[allocate("a", cpu=2000)] * 5)
    cut = []
    for _ in range(3):
        harness.submit_at(HOUR, Tick())
        cut += [event.allocation_id for event in harness.last_events(Preempting)]
    assert cut == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("seed", range(campaign(short=1, long=8)))
@pytest.mark.heavy
def test_random_history_matches_the_oracle(seed):
    """Mix grants and releases while budgets are set, spent and renewed."""
    walk, rng = Walk(oracle=True), SeededRandom(seed)
    walk.setup(rng)
    actions = (
        *[walk.allocate] * 6, *[walk.set_budgets] * 2, *[walk.change_allocation] * 3,
        *[walk.advance_to_deadline] * 4, *[walk.advance] * 2,
        walk.reserve, walk.draw, walk.configure_queue, walk.failover,
        walk.change_fleet, walk.duplicate_pending, walk.burst,
    )  # fmt: skip
    for _ in range(120):
        rng.choice(actions)(rng)
    walk.flush()
