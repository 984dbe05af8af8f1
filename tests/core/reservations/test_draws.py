"""Draws that wait for their reservation, and that take other kinds from the fleet."""

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    HIGH,
    LOWER_PRIORITY,
    CancelReservation,
    Cordon,
    Drain,
    Origin,
    SetQueue,
)
from raftalloc.core.model.events import Granted, Preempting, Promised, ReservationAtRisk, Withdrawn
from raftalloc.core.model.records import DONE, GRANTED, MUST_WAIT, QUEUED
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import DAY, HOUR, Harness

N1, N2 = node("n1", cpu=8, memory=8), node("n2", cpu=8, memory=8)
API = provider("p", api_quota=10)
OPEN = reserve("a", start_ms=0, duration_ms=HOUR, cpu=4)
LATER = reserve("a", start_ms=HOUR, duration_ms=HOUR, cpu=4)


def draw(agent="a", **settings):
    return allocate(agent, reservation_id=1, **settings)


def test_a_draw_waits_for_the_window_and_disturbs_nobody():
    harness = Harness(N1, SetQueue(preemption=LOWER_PRIORITY), LATER)
    waiting = harness.submit(draw(cpu=4, wait_ms=DAY, priority=HIGH))
    assert explain_pending(harness.state, waiting.subject).verdict == MUST_WAIT
    assert harness.submit(allocate("b", cpu=8, duration_ms=HOUR // 2)).status == GRANTED
    harness.advance_to(HOUR + 5)
    at_ms, grant = harness.timed_events(Granted)[-1]
    assert (at_ms, grant.request_id, grant.ends_ms) == (HOUR, waiting.subject, 2 * HOUR)
    assert not harness.events(Preempting, Promised)


@pytest.mark.slow
def test_waiting_draws_start_by_priority_and_small_ones_do_not_pass():
    harness = Harness(N1, OPEN)
    first = harness.submit(draw(cpu=3))
    harness.submit(draw("large", cpu=4, wait_ms=DAY, duration_ms=10))
    assert code_of(harness.submit(draw("small", cpu=1))) == rejections.NO_CAPACITY
    harness.submit(draw("small", cpu=1, wait_ms=DAY))
    harness.submit(draw("urgent", cpu=2, wait_ms=DAY, duration_ms=10, priority=HIGH))
    harness.release(first.subject)
    harness.advance(100)
    assert harness.values(Granted, "agent_id") == ["a", "urgent", "large", "small"]


def test_a_job_array_larger_than_the_reservation_runs_in_turns():
    harness = Harness(N1, OPEN, draw(cpu=2, count=5, duration_ms=10, wait_ms=DAY))
    harness.advance(100)
    assert harness.values(Granted, "waited_ms") == [0, 0, 10, 10, 20]


def test_waiting_draws_end_with_their_reservation():
    harness = Harness(N1, LATER, draw(cpu=1, wait_ms=DAY), CancelReservation(1))
    assert harness.values(Withdrawn, "reason") == ["RESERVATION_ENDED"]


@pytest.mark.parametrize(
    ("settings", "principal", "code"),
    [
        ({"cpu": 5}, "local", rejections.RESERVATION_EXHAUSTED),
        ({"cpu": 3, "count": 2, "gang": True}, "local", rejections.RESERVATION_EXHAUSTED),
        ({"memory": 1}, "local", rejections.RESERVATION_EXHAUSTED),
        ({"cpu": 1, "memory": 9}, "local", rejections.UNSATISFIABLE),
        ({"cpu": 1}, "other", rejections.WRONG_OWNER),
    ],
)
def test_a_draw_that_can_never_start_does_not_wait(settings, principal, code):
    outcome = Harness(N1, LATER).submit(draw(wait_ms=DAY, **settings), origin=Origin(principal))
    assert (code_of(outcome), outcome.status != QUEUED) == (code, True)


def test_unreserved_kinds_come_from_the_fleet_within_the_quota():
    harness = Harness(
        N1, N2, API, quota("a", api_quota=6), OPEN, draw(cpu=1, memory=6, api_quota=6)
    )
    assert harness.values(Granted, "suppliers") == [("p", "n1", "n1")]
    assert code_of(harness.submit(draw(cpu=1, api_quota=1))) == rejections.QUOTA_EXCEEDED
    harness.submit(Cordon("n2"))
    assert code_of(harness.submit(draw(cpu=1, memory=3))) == rejections.NO_CAPACITY
    assert code_of(harness.submit(allocate("b", api_quota=5))) == rejections.NO_CAPACITY


def test_a_draw_waits_for_an_unreserved_kind_without_blocking_others():
    harness = Harness(N1, API, OPEN)
    other = harness.submit(allocate("b", api_quota=10))
    harness.submit(draw("llm", cpu=1, api_quota=1, wait_ms=DAY), draw("plain", cpu=1))
    harness.release(other.subject)
    assert harness.values(Granted, "agent_id") == ["b", "plain", "llm"]


@pytest.mark.slow
def test_unreserved_kinds_respect_other_reservations_and_return_with_the_window():
    harness = Harness(N1, API, OPEN, reserve("b", start_ms=HOUR // 2, duration_ms=10, api_quota=4))
    too_much = draw(cpu=1, api_quota=7, duration_ms=HOUR)
    assert code_of(harness.submit(too_much)) == rejections.NO_CAPACITY
    assert harness.submit(draw(cpu=1, api_quota=6)).status == GRANTED
    assert (
        harness.submit(reserve("b", start_ms=2 * HOUR, duration_ms=10, api_quota=10)).status == DONE
    )
    harness.advance(DAY)
    assert not harness.events(ReservationAtRisk)


def test_of_several_nodes_a_draw_takes_one_that_has_its_unreserved_kinds():
    harness = Harness(N1, N2, reserve("a", start_ms=0, duration_ms=HOUR, cpu=4, nodes=2))
    harness.submit(draw(cpu=1, memory=8, count=2))
    assert harness.values(Granted, "node_id") == ["n1", "n2"]


def test_a_drain_moves_the_unreserved_kinds_too():
    harness = Harness(node("n1", ("A",), cpu=8), node("n2", ("A",), cpu=8), API, OPEN)
    harness.submit(draw(cpu=1, gpu=500, api_quota=10), Drain("n1", HOUR // 2, moves=True))
    harness.advance(HOUR // 2)
    assert [each.suppliers for each in harness.live_grants()] == [("p", "n2", "n2")]
