"""What a booking must leave to series and preemptors, and what it must cover."""

from datetime import UTC, datetime
from itertools import pairwise

import pytest

from raftalloc.core.model.commands import (
    ALL_NODES,
    CRITICAL,
    LOW,
    LOWER_PRIORITY,
    Cordon,
    DelegateBudget,
    Resize,
    SetQueue,
    Uncordon,
)
from raftalloc.core.model.events import Granted, ReservationMade
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.rejections import BUDGET_EXCEEDED, NO_CAPACITY, QUOTA_EXCEEDED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.scheduling.reservation_templates import ReservationNotBooked
from raftalloc.service.series import due_extensions
from tests.core.pools.harness import waiting
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

BOX = node("box", cpu=8)


def series(**settings):
    defaults = {
        "cpu": 8,
        "cron": "0 2 * * *",
        "timezone": "UTC",
        "duration_ms": HOUR,
        "priority": CRITICAL,
    }
    return reserve(start_ms=0, **(defaults | settings))


def extended(harness):
    harness.submit(*due_extensions(harness.state, harness.now_ms))
    return harness


def low(**settings):
    return reserve(**{"cpu": 1, "priority": LOW, "start_ms": 0, "duration_ms": HOUR, **settings})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "code"),
    [((BOX,), NO_CAPACITY), ((node("box", cpu=16), quota("a", cpu=8)), QUOTA_EXCEEDED)],
)
def test_a_booking_respects_a_series_beyond_its_horizon(setup, code):
    harness = extended(Harness(*setup, series()))
    for booking in (
        low(duration_ms=0, earliest=True),
        low(duration_ms=2 * DAY, earliest=True),
        low(start_ms=15 * DAY + 2 * HOUR),
        low(start_ms=900 * DAY + 2 * HOUR),
    ):
        assert code_of(harness.submit(booking)) == code
    harness.submit(low(start_ms=15 * DAY + 2 * HOUR, earliest=True))
    assert harness.values(ReservationMade, "start_ms")[-1] == 15 * DAY + 3 * HOUR
    harness.now_ms = 3 * DAY
    assert not extended(harness).events(ReservationNotBooked)


def test_series_at_different_times_leave_room_for_a_standing_reservation():
    harness = extended(Harness(BOX, series(cpu=4), series(cpu=4, cron="0 9 * * *")))
    assert harness.submit(low(cpu=4, duration_ms=0, start_ms=20 * DAY)).status == DONE


def test_a_higher_priority_takes_an_occurrence_that_is_not_booked_yet():
    harness = extended(Harness(BOX, series(priority=LOW)))
    assert harness.submit(low(start_ms=20 * DAY + 2 * HOUR, priority=CRITICAL)).status == DONE


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_shift_that_daylight_saving_shortens_ends_when_the_next_starts(is_retried):
    shifts = series(cron="0 6,14,22 * * *", timezone="Europe/Berlin", duration_ms=8 * HOUR)
    now_ms = int(datetime(2027, 3, 27, 12, tzinfo=UTC).timestamp()) * 1000
    harness = extended(Harness(BOX, shifts, *[allocate(cpu=1)] * is_retried, now_ms=now_ms))
    if is_retried:
        harness.release(2)
    made = harness.events(ReservationMade)
    assert [(each.end_ms - each.start_ms) // HOUR for each in made[:3]] == [8, 7, 8]
    assert all(earlier.end_ms == later.start_ms for earlier, later in pairwise(made))
    assert not harness.state.templates.by_id[1].unbooked


@pytest.mark.parametrize("duration_ms", [0, HOUR])
def test_a_booking_leaves_a_preemptor_what_its_victim_freed(duration_ms):
    preemption = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0)
    harness = Harness(BOX, preemption, allocate(cpu=4, count=2, priority=LOW))
    harness.submit(waiting("urgent", cpu=8, priority=CRITICAL, duration_ms=duration_ms))
    harness.release(1)
    harness.submit(low(cpu=4, duration_ms=4 * HOUR, earliest=True))
    harness.advance(MINUTE)
    (grant,) = harness.live_grants()
    assert (grant.agent_id, bool(grant.ends_ms)) == ("urgent", bool(duration_ms))


@pytest.mark.parametrize("size", [{}, {"cpu": 8}])
def test_all_nodes_includes_a_cordoned_one(size):
    harness = Harness(BOX, node("other", cpu=8), Cordon("other"))
    harness.submit(reserve(nodes=ALL_NODES, start_ms=HOUR, duration_ms=HOUR, **size))
    assert code_of(harness.submit_at(HOUR, Uncordon("other"), allocate(cpu=1))) == NO_CAPACITY


def delegated(owner):
    """Reserve the fleet for `owner`, and return a request for all of a budget delegated by `team`."""
    token = "0" * 32
    harness = Harness(
        BOX,
        quota_with("team", budgets=(Budget("cpu", 10_000, periods.DAY),)),
        reserve(owner, cpu=8, start_ms=0, duration_ms=0, shared_with=("team",)),
        DelegateBudget(token, "team", "team", (("cpu", 120),), HOUR),
    )
    return harness, allocate("team", cpu=2, duration_ms=MINUTE, terms=PlacementSpec(budget=token))


def test_a_delegated_budget_draws_from_its_teams_reservation_and_pays():
    harness, request = delegated("team")
    drawn = harness.submit(request)
    assert (drawn.status, harness.values(Granted, "reservation_id")) == (GRANTED, [1])
    assert code_of(harness.submit(request)) == BUDGET_EXCEEDED
    assert (
        code_of(harness.submit(Resize(drawn.subject, drawn.token, "team", (("cpu", 3),))))
        == BUDGET_EXCEEDED
    )


def test_a_delegated_budget_does_not_cover_another_quotas_reservation():
    harness, request = delegated("other")
    assert code_of(harness.submit(request)) == NO_CAPACITY
