"""Booking the first window that fits, and naming it in a rejection."""

from dataclasses import replace

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import HIGH, LOW, LOWER_PRIORITY, CommandEnvelope, SetQueue
from raftalloc.core.model.events import ReservationMade
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.query.rejection_details import add_rejection_details
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    provider,
    quota,
    quota_with,
    reserve,
)
from tests.core.support.harness import HOUR, MINUTE, Harness

FLEET = node("n1", ("A",), cpu=8), node("n2", ("A",), cpu=8), provider("p", api_quota=10)
UNTIL_2H = {"duration_ms": 2 * HOUR - 1000}
WANTED = reserve(start_ms=0, duration_ms=HOUR, nodes=2, cpu=4, gpu=500, api_quota=4)


def booked_start(harness, command):
    assert harness.submit(replace(command, earliest=True)).rejection is None
    return harness.values(ReservationMade, "start_ms")[-1]


@pytest.mark.parametrize(
    "obstacle",
    [
        [allocate("b", cpu=5, **UNTIL_2H)],
        [allocate("b", gpu=600, **UNTIL_2H)],
        [allocate("b", api_quota=3, **UNTIL_2H)],
        [reserve("b", start_ms=HOUR, duration_ms=HOUR)],
        [quota("a", cpu=8), allocate(cpu=1, **UNTIL_2H)],
        [quota_with("a", agent_limits=(("cpu", 8),)), allocate(cpu=1, **UNTIL_2H)],
        [quota_with("a", agent_limits=(("cpu", 8),)), reserve(start_ms=0, cpu=1, **UNTIL_2H)],
    ],
    ids=["cpu", "gpu", "provider", "booking", "quota", "agent limit", "own open reservation"],
)
@pytest.mark.slow
def test_the_rejection_names_the_window_that_earliest_books(obstacle):
    harness = Harness(*FLEET, *obstacle)
    stored = harness.submit(WANTED).rejection
    detailed = add_rejection_details(harness.state, CommandEnvelope(WANTED), stored)
    assert "starts at 1970-01-01T02:00:00Z" in rejections.describe(detailed)
    assert booked_start(harness, WANTED) == 2 * HOUR


def test_a_gap_is_used_only_if_it_is_long_enough():
    taken = [reserve(start_ms=at * MINUTE, duration_ms=30 * MINUTE, cpu=8) for at in (1, 90, 180)]
    harness = Harness(FLEET[0], *taken)
    hour = reserve(start_ms=0, duration_ms=HOUR, cpu=1)
    assert booked_start(harness, hour) == 120 * MINUTE
    assert booked_start(harness, replace(hour, duration_ms=59 * MINUTE)) == 31 * MINUTE
    assert booked_start(harness, replace(hour, duration_ms=0)) == 210 * MINUTE
    assert booked_start(harness, replace(hour, start_ms=121 * MINUTE)) == 210 * MINUTE


def test_work_without_an_end_leaves_no_window_unless_it_can_be_preempted():
    harness = Harness(*FLEET, allocate(cpu=8, priority=LOW))
    stored = harness.submit(WANTED).rejection
    assert add_rejection_details(harness.state, CommandEnvelope(WANTED), stored) == stored
    assert code_of(harness.submit(replace(WANTED, earliest=True))) == rejections.NO_CAPACITY
    harness.submit(SetQueue(preemption=LOWER_PRIORITY))
    assert booked_start(harness, replace(WANTED, priority=HIGH)) == harness.now_ms


def test_a_smaller_whole_node_is_awaited_if_the_free_one_exceeds_the_quota():
    harness = Harness(node("small", cpu=4), node("large", cpu=16), quota("a", cpu=8))
    harness.submit(allocate("b", cpu=4, **UNTIL_2H))
    assert booked_start(harness, reserve(start_ms=0, duration_ms=HOUR)) == 2 * HOUR


def test_an_elastic_pool_gets_time_to_start_a_node():
    pool = SetPool("e", capacity=(("cpu", 8),), max_nodes=1, startup_ms=10 * MINUTE)
    harness = Harness(pool)
    wanted = reserve(start_ms=0, duration_ms=HOUR, pool="e", cpu=8)
    assert booked_start(harness, wanted) == harness.now_ms + 10 * MINUTE
    assert booked_start(harness, wanted) == harness.now_ms + 70 * MINUTE
