"""Reservations without an end, and the release of unused ones."""

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    CRITICAL,
    LOW,
    LOWER_PRIORITY,
    MarkLost,
    Renew,
    SetQueue,
    TakeLead,
)
from raftalloc.core.model.events import Granted, ReservationEnded
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query.reservations import reservation
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.timed_cluster import DAY, HOUR, MINUTE, TimedCluster

N1, N2 = node("n1", cpu=8), node("n2", cpu=8)
DRAW = allocate(cpu=8, reservation_id=1)


def standing(**settings):
    return reserve(**{"start_ms": 0, "duration_ms": 0, "cpu": 8, **settings})


def assert_unused_at(cluster, at_ms):
    cluster.advance_to(at_ms - 1)
    assert not cluster.events(ReservationEnded)
    cluster.advance_to(at_ms)
    assert set(cluster.values(ReservationEnded, "reason")) == {"UNUSED"}
    assert not cluster.state.reservations.by_id


def test_a_standing_reservation_and_its_draws_never_end():
    cluster = TimedCluster(N1, standing(), DRAW)
    cluster.advance_to(10_000 * DAY)
    assert (cluster.values(Granted, "ends_ms"), cluster.state.live_count()) == ([0], 1)


def test_a_draw_from_it_can_be_extended():
    cluster = TimedCluster(N1, standing())
    drawn = cluster.run(allocate(cpu=8, duration_ms=HOUR, reservation_id=1))
    assert cluster.run(Renew(drawn.subject, drawn.token, "a", DAY)).status == DONE


def test_it_keeps_capacity_and_quota_from_every_later_window():
    cluster = TimedCluster(N1, N2, quota("a", cpu=8), standing(start_ms=DAY))
    later = {"start_ms": 999 * DAY, "duration_ms": HOUR, "cpu": 1}
    assert code_of(cluster.run(reserve(**later))) == rejections.QUOTA_EXCEEDED
    assert code_of(cluster.run(reserve("b", nodes=2, **later))) == rejections.NO_CAPACITY
    assert code_of(cluster.run(allocate(cpu=1, duration_ms=DAY))) == rejections.QUOTA_EXCEEDED
    assert cluster.run(allocate(cpu=1, duration_ms=HOUR)).status == GRANTED


@pytest.mark.slow
def test_it_preempts_and_is_never_preempted():
    cluster = TimedCluster(N1, SetQueue(preemption=LOWER_PRIORITY), allocate(cpu=8, priority=LOW))
    draw = allocate(cpu=8, priority=LOW, reservation_id=cluster.run(standing()).subject)
    assert code_of(cluster.run(draw)) == rejections.RESERVATION_AT_RISK
    cluster.advance_to(MINUTE)
    cluster.run(draw, allocate("b", cpu=8, priority=CRITICAL, wait_ms=5 * MINUTE))
    cluster.advance_to(HOUR)
    assert cluster.values(Granted, "agent_id") == ["a", "a"]


def test_it_outlives_its_node():
    cluster = TimedCluster(N1, standing(), MarkLost("n1"))
    cluster.now_ms = DAY
    cluster.run(N2)
    assert reservation(cluster.state, 1).node_id == "n2"


def test_idle_time_counts_from_the_start_of_the_window():
    cluster = TimedCluster(N1, standing(start_ms=HOUR, idle_ms=MINUTE))
    assert_unused_at(cluster, HOUR + MINUTE)


def test_idle_time_counts_from_the_last_draw_on_any_node():
    cluster = TimedCluster(N1, N2, standing(nodes=2, idle_ms=MINUTE))
    cluster.run(*(allocate(cpu=8, reservation_id=1, duration_ms=n * HOUR) for n in (1, 2)))
    assert_unused_at(cluster, 1000 + 2 * HOUR + MINUTE)


def test_released_capacity_goes_to_the_queue():
    cluster = TimedCluster(N1, standing(idle_ms=MINUTE), allocate("b", cpu=8, wait_ms=HOUR))
    assert_unused_at(cluster, 1000 + MINUTE)
    assert cluster.values(Granted, "waited_ms") == [MINUTE]


def test_time_at_risk_is_not_idle_time():
    cluster = TimedCluster(N1, standing(idle_ms=MINUTE), MarkLost("n1"))
    cluster.now_ms = HOUR
    cluster.run(N2)
    assert_unused_at(cluster, HOUR + MINUTE)


def test_time_without_a_leader_is_not_idle_time():
    cluster = TimedCluster(N1, standing(idle_ms=MINUTE))
    cluster.now_ms += 10_000 + HOUR
    cluster.run(TakeLead("r2", HOUR))
    assert_unused_at(cluster, 1000 + HOUR + MINUTE)
