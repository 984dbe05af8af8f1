"""Historical usage for fair share: decay, periodic resets, quota moves and setting changes."""

from fractions import Fraction
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.fairshare import hierarchy
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands
from raftalloc.core.model.commands import SetQueue
from raftalloc.core.model.events import PastReset, QueueSet
from raftalloc.core.model.quotas.calendars import DAILY, DAY_MS, MONTHLY, WEEKLY, next_period_start
from raftalloc.core.query import views
from raftalloc.core.state.quotas.usage_history import (
    DEFAULT_HALF_LIFE_MS,
    FIXED_ONE,
    SAMPLE_INTERVAL_MS,
    power_of_two,
)
from tests.core.support.commands import allocate, node, not_none, quota
from tests.core.support.harness import Harness

HOUR = 3_600_000


def harness_with(**settings: Any) -> Harness:
    harness = Harness(oracle=True)
    harness.submit_at(0, SetQueue(**settings), node("n1", cpu=1_000_000))
    return harness


def average(harness: Harness, name: str) -> int:
    return hierarchy.average_usage(harness.state, harness.state.quotas.row(name)).get(0, 0)


def test_usage_halves_with_each_half_life():
    harness = harness_with(half_life_ms=HOUR)
    harness.submit_at(0, allocate("a", cpu=1_000_000, duration_ms=HOUR))
    harness.submit_at(HOUR, commands.Tick())
    assert average(harness, "a") == 500_000
    harness.submit_at(2 * HOUR, commands.Tick())
    assert average(harness, "a") == average(harness, "root") == 250_000


def test_history_follows_a_moved_quota_and_stays_with_the_parent_on_delete():
    harness = harness_with(half_life_ms=HOUR)
    harness.submit_at(0, quota("x"), quota("y"), quota("a", "x"))
    harness.submit_at(0, allocate("a", cpu=1_000_000, duration_ms=HOUR))
    harness.submit_at(HOUR, commands.Tick())
    harness.submit_at(HOUR, quota("a", "y"))
    assert (average(harness, "x"), average(harness, "y")) == (0, 500_000)
    harness.submit_at(HOUR, commands.DeleteQuota("a"))
    assert average(harness, "y") == 500_000
    assert dict(not_none(views.quota(harness.state, "y")).past) == {"cpu": 500_000}


def test_new_half_life_keeps_averages_and_zero_clears_them():
    harness = harness_with(half_life_ms=HOUR)
    harness.submit_at(0, allocate("a", cpu=1_000_000, duration_ms=HOUR))
    harness.submit_at(HOUR, SetQueue(half_life_ms=2 * HOUR))
    assert average(harness, "a") == 500_000
    harness.submit_at(3 * HOUR, commands.Tick())
    assert average(harness, "a") == 250_000
    harness.submit_at(3 * HOUR, SetQueue(half_life_ms=0))
    assert not_none(views.quota(harness.state, "a")).past == ()
    assert not harness.state.quotas.history.offsets


def test_existing_allocations_count_from_when_tracking_starts():
    harness = harness_with()
    harness.submit_at(0, allocate("a", cpu=1_000_000))
    harness.submit_at(HOUR, SetQueue(half_life_ms=HOUR))
    assert average(harness, "a") == 0
    harness.submit_at(2 * HOUR, commands.Tick())
    assert average(harness, "a") == 500_000


def test_daily_reset_fires_at_the_end_of_the_day():
    harness = harness_with(reset=DAILY)
    harness.submit_at(0, allocate("a", cpu=1_000_000, duration_ms=DAY_MS // 2))
    harness.submit_at(DAY_MS // 2, commands.Tick())
    assert next_due_ms(harness.state) == DAY_MS
    harness.submit_at(DAY_MS - 1, commands.Tick())
    assert average(harness, "a") == 500_000
    harness.submit_at(DAY_MS, commands.Tick())
    assert harness.last_events(PastReset) == [PastReset(DAILY)]
    assert average(harness, "a") == 0


def test_no_reset_timer_is_set_without_usage():
    harness = harness_with(reset=DAILY)
    assert next_due_ms(harness.state) == 0
    harness.submit_at(3 * DAY_MS, allocate("a", cpu=1_000_000, duration_ms=1))
    assert harness.last_events(PastReset) == [PastReset(DAILY)]
    harness.submit_at(3 * DAY_MS + 1, commands.Tick())
    assert next_due_ms(harness.state) == 4 * DAY_MS
    harness.submit_at(4 * DAY_MS, commands.Tick())
    assert next_due_ms(harness.state) == 0


def test_half_life_and_reset_replace_each_other():
    harness = harness_with(half_life_ms=HOUR)
    harness.submit_at(1, SetQueue(reset=WEEKLY))
    assert harness.last_events(QueueSet) == [QueueSet(reset=WEEKLY)]
    harness.submit_at(2, SetQueue(half_life_ms=HOUR))
    assert harness.last_events(QueueSet) == [QueueSet(half_life_ms=HOUR)]


def test_fair_tree_defaults_to_a_half_life_of_a_week():
    order = commands.FAIR_TREE
    assert harness_with(order=order).last_events(QueueSet) == [
        QueueSet(order, half_life_ms=DEFAULT_HALF_LIFE_MS)
    ]
    assert harness_with(order=order, reset=MONTHLY).last_events(QueueSet) == [
        QueueSet(order, reset=MONTHLY)
    ]
    assert harness_with(order=order, half_life_ms=0).last_events(QueueSet) == [QueueSet(order)]


def test_weighted_history_changes_the_queue_order():
    """a used everything for an hour, and b holds a quarter now. Only history puts b first."""
    harness = harness_with(order=commands.FAIR_SHARE, half_life_ms=HOUR, ageing_ms=0)
    harness.submit_at(0, allocate("a", cpu=1_000_000, duration_ms=HOUR))
    harness.submit_at(HOUR, allocate("b", cpu=250_000), allocate("x", cpu=750_000))
    harness.submit_at(
        HOUR, allocate("b", cpu=1000, wait_ms=HOUR), allocate("a", cpu=1000, wait_ms=HOUR)
    )
    assert [row.request.agent_id for row in views.queue(harness.state)] == ["a", "b"]
    harness.submit_at(HOUR, SetQueue(past_weight=1000))
    assert [row.request.agent_id for row in views.queue(harness.state)] == ["b", "a"]


def test_decay_continues_after_256_half_lives():
    harness = harness_with(half_life_ms=1000)
    harness.submit_at(0, allocate("a", cpu=1_000_000))
    harness.submit_at(300_000, commands.Release(1, 1, "a"))
    history = harness.state.quotas.history
    assert history.since_ms == 300_000
    harness.submit_at(301_000, commands.Tick())
    assert average(harness, "a") == 499_999  # rounded down once


def test_history_is_sampled_at_fixed_intervals():
    harness = harness_with(order=commands.FAIR_TREE, half_life_ms=HOUR)
    history = harness.state.quotas.history
    seen = []
    for at_ms in (SAMPLE_INTERVAL_MS, 2 * SAMPLE_INTERVAL_MS - 1, 2 * SAMPLE_INTERVAL_MS):
        harness.submit_at(at_ms, commands.Tick())
        seen.append(history.next_sample_ms())
    assert seen == [2 * SAMPLE_INTERVAL_MS, 2 * SAMPLE_INTERVAL_MS, 3 * SAMPLE_INTERVAL_MS]


@given(st.integers(0, 10**12), st.integers(1, 4 * 10**11))
def test_power_of_two_is_increasing_and_accurate(part, whole):
    found = power_of_two(part % (50 * whole), whole)
    assert found < power_of_two(part % (50 * whole) + 1, whole)
    doublings, rest = divmod(part % (50 * whole), whole)
    exact = 2 ** (rest / whole)
    assert abs(Fraction(found, FIXED_ONE << doublings) - Fraction(exact)) < Fraction(1, 10**14)


def test_periods_start_on_calendar_boundaries():
    at_ms = 1_798_243_200_000  # Saturday, 2026-12-26
    days = [
        (next_period_start(period, at_ms) - at_ms) // DAY_MS for period in (DAILY, WEEKLY, MONTHLY)
    ]
    assert days == [1, 2, 6]
    leap = 1_835_308_800_000 + 5  # Monday, 2028-02-28
    assert next_period_start(MONTHLY, leap) - leap + 5 == 2 * DAY_MS
