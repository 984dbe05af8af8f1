"""The group's clock."""

from __future__ import annotations

from raftalloc.service.fsm.clock import GRACE_MS, OUTAGE_MS_MAX, ClusterClock
from tests.service.support.fakes import FakeClock


def test_a_leader_stamps_the_last_heard_time_plus_what_has_passed_since():
    clock = FakeClock()
    cluster = ClusterClock(clock)
    cluster.synchronize(5_000)
    clock.now += 0.25
    assert cluster.begin_leadership(4_900) == 250
    assert cluster.stamp(4_900) == 5_250


def test_a_jump_of_the_wall_clock_changes_nothing_once_a_leader_was_heard():
    clock = FakeClock(wall_ms=5_000)
    cluster = ClusterClock(clock)
    cluster.synchronize(5_000)
    clock.wall += 365 * 86_400_000
    assert cluster.begin_leadership(5_000) == 0
    assert cluster.stamp(5_000) == 5_000


def test_a_cold_start_takes_wall_time_and_gives_the_outage_back():
    clock = FakeClock(wall_ms=90_000)
    cluster = ClusterClock(clock)
    assert cluster.is_cold
    assert cluster.begin_leadership(30_000) == 60_000 + GRACE_MS
    clock.now += 1.0
    assert cluster.stamp(30_000) == 91_000


def test_a_cold_start_with_a_wall_clock_in_the_past_does_not_take_time_back():
    clock = FakeClock(wall_ms=10_000)
    cluster = ClusterClock(clock)
    assert cluster.begin_leadership(30_000) == GRACE_MS
    clock.now += 1.0
    assert cluster.stamp(30_000) == 31_000


def test_a_cold_start_with_a_wall_clock_far_in_the_future_is_clamped():
    clock = FakeClock(wall_ms=4_000_000_000_000)
    cluster = ClusterClock(clock)
    assert cluster.begin_leadership(30_000) == OUTAGE_MS_MAX + GRACE_MS
    assert cluster.stamp(30_000) == 30_000 + OUTAGE_MS_MAX


def test_a_new_group_has_no_gap():
    assert ClusterClock(FakeClock(wall_ms=90_000)).begin_leadership(0) == 0


def test_stamps_never_go_back_in_one_lead():
    clock = FakeClock()
    cluster = ClusterClock(clock)
    cluster.synchronize(5_000)
    assert cluster.stamp(0) == 5_000
    assert cluster.stamp(6_000) == 6_000
    assert cluster.stamp(0) == 6_000
    assert cluster.now_ms() == 6_000


def test_what_came_to_nothing_of_a_lead_is_forgotten_with_the_next_leader():
    """It started cold on a clock that is an hour ahead, and nothing that it stamped was committed."""
    clock = FakeClock(wall_ms=3_605_000)
    cluster = ClusterClock(clock)
    cluster.begin_leadership(5_000)
    assert cluster.stamp(5_000) == 3_605_000
    cluster.synchronize(6_000)
    clock.now += 1.0
    assert cluster.now_ms() == 7_000
    assert cluster.begin_leadership(6_000) == 1_000
    assert cluster.stamp(6_000) == 7_000


def test_the_time_is_told_once_the_gap_stands_in_the_log():
    """Found as seed 504: who led next took an hour without a leader for one with, and attempts were forgotten."""
    cluster = ClusterClock(FakeClock(wall_ms=90_000))
    gap_ms = cluster.begin_leadership(30_000)
    assert cluster.published_ms(7) == 0
    assert cluster.begin_leadership(30_000) == gap_ms, "nobody knows what became of the first time"
    cluster.confirm_leadership(7)
    assert cluster.published_ms(7) == 90_000
    assert cluster.published_ms(8) == 0, (
        "what it finds as the leader of another term is to be given back first"
    )


def test_who_leads_behind_a_log_that_is_ahead_goes_on_from_there():
    """The leader before gave an hour back, and was gone before anybody heard what time it is."""
    clock = FakeClock()
    cluster = ClusterClock(clock)
    cluster.synchronize(5_000)
    assert cluster.begin_leadership(3_605_000) == 0
    clock.now += 1.0
    assert cluster.stamp(3_605_000) == 3_606_000


def test_before_anyone_was_heard_the_time_is_not_known():
    assert ClusterClock(FakeClock()).now_ms() == 0
