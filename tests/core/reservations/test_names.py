"""Named reservations: updates in place, and draws by name."""

from dataclasses import replace

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CancelReservation, Origin
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, Harness

N1 = node("n1", cpu=8)
SERIES = {"start_ms": 0, "cron": "0 * * * *", "timezone": "UTC"}
CONDITIONAL = {"start_ms": 0, "trigger": "go", "wait_ms": HOUR // 2}


def named(agent="a", **settings):
    settings = {"start_ms": HOUR, "duration_ms": HOUR, "cpu": 4, **settings}
    return replace(reserve(agent, **settings), name="nightly")


def draw(agent="a", **settings):
    return replace(allocate(agent, **{"cpu": 1, **settings}), reservation="nightly")


def booked(harness):
    events = (each.event for each in harness.state.reservations.by_id.values())
    return sorted((each.end_ms, dict(each.demand)["cpu"]) for each in events)


@pytest.mark.parametrize("form", [{}, SERIES, CONDITIONAL, {"start_ms": 0, "duration_ms": 0}])
def test_repeating_a_definition_changes_nothing(form):
    harness = Harness(N1, named(**form))
    harness.advance(1000)
    assert harness.submit(named(**form), origin=Origin("other")).subject == 1
    assert not list(harness.result.events)


def test_a_change_reuses_its_own_capacity_and_keeps_the_id_and_waiting_draws():
    harness = Harness(N1, quota("a", cpu=8), named(), draw(wait_ms=DAY))
    assert harness.submit(named(cpu=8)).subject == 1
    assert booked(harness) == [(2 * HOUR, 8)]
    harness.advance(HOUR)
    assert len(harness.live_grants()) == 1
    assert code_of(harness.submit(named(cpu=8, priority=1))) == rejections.RESERVATION_IN_USE


@pytest.mark.parametrize("now_ms", [2000, HOUR + 1])
def test_a_rejected_change_keeps_the_booking(now_ms):
    harness = Harness(N1, named(), named("b", cpu=3))
    assert code_of(harness.advance_and_submit(now_ms, named(cpu=6))) == rejections.NO_CAPACITY
    assert booked(harness) == [(2 * HOUR, 3), (2 * HOUR, 4)]
    assert harness.advance_and_submit(HOUR + 2, draw(cpu=4)).status == GRANTED


def test_a_series_changes_from_its_next_window_and_ignores_the_old_schedule():
    harness = Harness(N1, named(**SERIES))
    old_index = harness.state.index
    harness.submit(ExtendSeries(1, (HOUR, 3 * HOUR), old_index))
    harness.advance_and_submit(HOUR, draw(), named(**SERIES, cpu=6))
    harness.submit(
        ExtendSeries(1, (9 * HOUR,), old_index), ExtendSeries(1, (4 * HOUR,), harness.state.index)
    )
    assert booked(harness) == [(2 * HOUR, 4), (5 * HOUR, 6)]
    assert len(harness.live_grants()) == 1


def test_a_conditional_reservation_keeps_its_name_until_its_window_ends():
    harness = Harness(N1, named(**CONDITIONAL), draw(wait_ms=DAY), FireTrigger("go"))
    assert harness.advance_and_submit(HOUR, draw()).status == GRANTED
    assert len(harness.live_grants()) == 2
    assert code_of(harness.advance_and_submit(DAY, draw())) == rejections.UNKNOWN_RESERVATION


def test_each_quota_has_its_own_names_and_its_agents_may_draw():
    harness = Harness(N1, quota("team"), quota("a", "team"), named("b"), named("team"))
    outcome = harness.submit_at(HOUR, draw("a"), draw("b"), draw("c"), origin=Origin("worker"))
    assert code_of(outcome) == rejections.UNKNOWN_RESERVATION
    reservations = map(harness.state.find_reservation, harness.values(Granted, "reservation_id"))
    assert [each.agent_type for each in reservations] == ["team", "b"]


def test_only_the_owner_or_an_operator_changes_it():
    harness, other = Harness(N1, named()), Origin("other")
    assert code_of(harness.submit(named(cpu=1), origin=other)) == rejections.WRONG_OWNER
    assert harness.submit(replace(named(cpu=1), overrides_owner=True), origin=other).status == DONE
    assert harness.submit(CancelReservation(1)).status == DONE
    assert not harness.state.templates.by_name
