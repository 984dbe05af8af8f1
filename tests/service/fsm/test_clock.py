"""Cluster time across leader changes, cold starts and wall-clock jumps."""

import pytest

from raftalloc.errors import NoLeader
from raftalloc.service.fsm.clock import GRACE_MS, ClusterClock
from tests.service.support.fakes import FakeClock

DAY_MS = 86_400_000
NOW_MS = 100 * DAY_MS


def test_leader_stamps_the_last_heartbeat_time_plus_elapsed_time():
    clock = FakeClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.synchronize(5_000)
    clock.now += 0.25
    assert cluster_clock.begin_leadership(4_900) == 250
    assert cluster_clock.stamp(4_900) == 5_250


def test_wall_clock_jump_has_no_effect_after_a_heartbeat():
    clock = FakeClock(wall_ms=5_000)
    cluster_clock = ClusterClock(clock)
    cluster_clock.synchronize(5_000)
    clock.wall += 365 * 86_400_000
    assert cluster_clock.begin_leadership(5_000) == 0
    assert cluster_clock.stamp(5_000) == 5_000


def test_cold_start_uses_wall_time_and_reports_the_outage():
    clock = FakeClock(wall_ms=90_000)
    cluster_clock = ClusterClock(clock)
    assert cluster_clock.is_cold
    assert cluster_clock.begin_leadership(30_000) == 60_000 + GRACE_MS
    clock.now += 1.0
    assert cluster_clock.stamp(30_000) == 91_000


def test_cold_start_with_a_slow_wall_clock_does_not_move_time_backwards():
    clock = FakeClock(wall_ms=10_000)
    cluster_clock = ClusterClock(clock)
    assert cluster_clock.begin_leadership(30_000) == GRACE_MS
    clock.now += 1.0
    assert cluster_clock.stamp(30_000) == 31_000


def test_new_cluster_reports_no_outage():
    assert ClusterClock(FakeClock(wall_ms=90_000)).begin_leadership(0) == 0


def test_timestamps_never_decrease_within_a_term():
    clock = FakeClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.synchronize(5_000)
    assert cluster_clock.stamp(0) == 5_000
    assert cluster_clock.stamp(6_000) == 6_000
    assert cluster_clock.stamp(0) == 6_000
    assert cluster_clock.now_ms() == 6_000


def test_uncommitted_timestamps_are_discarded_under_the_next_leader():
    """The replica started with its clock an hour ahead, and committed no entry."""
    clock = FakeClock(wall_ms=3_605_000)
    cluster_clock = ClusterClock(clock)
    cluster_clock.begin_leadership(5_000)
    assert cluster_clock.stamp(5_000) == 3_605_000
    cluster_clock.synchronize(6_000)
    clock.now += 1.0
    assert cluster_clock.now_ms() == 7_000
    assert cluster_clock.begin_leadership(6_000) == 1_000
    assert cluster_clock.stamp(6_000) == 7_000


def test_time_is_published_only_after_the_outage_is_logged():
    """Otherwise the next leader would miss the outage, and idempotency records would expire early."""
    cluster_clock = ClusterClock(FakeClock(wall_ms=90_000))
    gap_ms = cluster_clock.begin_leadership(30_000)
    assert cluster_clock.published_ms(7) == 0
    assert cluster_clock.begin_leadership(30_000) == gap_ms, (
        "a retry must report the full outage again"
    )
    cluster_clock.confirm_leadership(7)
    assert cluster_clock.published_ms(7) == 90_000
    assert cluster_clock.published_ms(8) == 0, "each term must log its own outage first"


def test_leader_continues_from_a_log_that_is_ahead_of_its_clock():
    """The previous leader logged an hour's outage, then failed before publishing its time."""
    clock = FakeClock()
    cluster_clock = ClusterClock(clock)
    cluster_clock.synchronize(5_000)
    assert cluster_clock.begin_leadership(3_605_000) == 0
    clock.now += 1.0
    assert cluster_clock.stamp(3_605_000) == 3_606_000


def test_time_is_unknown_before_the_first_heartbeat():
    assert ClusterClock(FakeClock()).now_ms() == 0


def one_of_three(own_ms, **peers_ms):
    clock = FakeClock(own_ms)
    cluster_clock = ClusterClock(clock, "n1")
    cluster_clock.wall_clocks.voters = lambda: ("n1", "n2", "n3")
    for name, wall_ms in peers_ms.items():
        cluster_clock.wall_clocks.record(name, wall_ms)
    return clock, cluster_clock


@pytest.mark.parametrize("error_ms", [-2 * DAY_MS, 2 * DAY_MS])
@pytest.mark.parametrize("wrong", ["own_ms", "n2"])
def test_long_stop_is_caught_up_despite_one_wrong_clock(wrong, error_ms):
    times = dict.fromkeys(("own_ms", "n2", "n3"), NOW_MS) | {wrong: NOW_MS + error_ms}
    _, cluster_clock = one_of_three(**times)
    assert cluster_clock.begin_leadership(NOW_MS - 45 * DAY_MS) == 45 * DAY_MS + GRACE_MS
    assert (cluster_clock.correct(), cluster_clock.offset_ms()) == (0, 0)
    assert cluster_clock.expiry_ms() == NOW_MS


@pytest.mark.parametrize("error_ms", [-DAY_MS, DAY_MS])
def test_two_clocks_that_disagree_correct_nothing(error_ms):
    _, cluster_clock = one_of_three(NOW_MS + error_ms, n2=NOW_MS, learner=NOW_MS + error_ms)
    cluster_clock.synchronize(NOW_MS)
    assert cluster_clock.offset_ms() == 0


def test_cold_start_needs_recent_reports_from_a_majority():
    assert not one_of_three(NOW_MS, learner=NOW_MS)[1].can_lead
    clock, cluster_clock = one_of_three(NOW_MS, n2=NOW_MS)
    assert cluster_clock.can_lead
    clock.now += 60
    assert not cluster_clock.can_lead


def test_step_is_published_only_after_its_entry_commits():
    _, cluster_clock = one_of_three(0, n2=NOW_MS + DAY_MS, n3=NOW_MS + DAY_MS)
    cluster_clock.synchronize(NOW_MS)
    cluster_clock.confirm_leadership(1)
    with pytest.raises(NoLeader), cluster_clock.stepping(cluster_clock.correct()):
        raise NoLeader("deposed")
    assert cluster_clock.stamp(NOW_MS) == NOW_MS
    with cluster_clock.stepping(cluster_clock.correct()):
        assert cluster_clock.stamp(NOW_MS) == NOW_MS + DAY_MS
        assert cluster_clock.published_ms(1) == NOW_MS
    assert cluster_clock.published_ms(1) == NOW_MS + DAY_MS


@pytest.mark.parametrize("jump_ms", [10_000, DAY_MS])
def test_a_jump_of_the_wall_clock_is_noticed_at_once(jump_ms):
    clock = FakeClock(NOW_MS)
    cluster_clock = ClusterClock(clock)
    cluster_clock.begin_leadership(NOW_MS)
    assert cluster_clock.correct() == 0
    clock.wall += jump_ms
    assert [cluster_clock.correct(), cluster_clock.correct()] == [jump_ms] * 2


def test_a_correct_clock_is_compared_with_the_peers_again_soon():
    clock, cluster_clock = one_of_three(NOW_MS, n2=NOW_MS, n3=NOW_MS)
    cluster_clock.begin_leadership(NOW_MS)
    assert cluster_clock.correct() == 0
    for name in "n2", "n3":
        cluster_clock.wall_clocks.record(name, NOW_MS + DAY_MS)
    assert cluster_clock.correct() == 0
    clock.now, clock.wall = clock.now + 0.125, clock.wall + 125
    assert cluster_clock.correct() == DAY_MS


def test_time_that_is_ahead_slews_to_the_wall_clock():
    clock = FakeClock(NOW_MS)
    cluster_clock = ClusterClock(clock)
    cluster_clock.begin_leadership(NOW_MS + 10_000)
    advances = []
    for _ in range(120):
        before_ms = cluster_clock.stamp(0)
        assert cluster_clock.correct() == 0
        clock.now, clock.wall = clock.now + 1, clock.wall + 1_000
        advances.append(cluster_clock.stamp(0) - before_ms)
    assert advances == [900] * 100 + [1_000] * 20
