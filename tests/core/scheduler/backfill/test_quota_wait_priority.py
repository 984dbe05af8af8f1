"""A request that waits only for its own limit keeps no capacity from a higher priority, or past its deadline."""

import random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM, NO_BACKFILL, SetQueue
from raftalloc.core.model.events import Promised
from raftalloc.core.model.records import GRANTED, QUEUED, REJECTED
from raftalloc.core.model.rules import RULES_9, RULES_10, RULES_11
from tests.core.scheduler.backfill.support import UNIT, gpu_node, has_started
from tests.core.support.commands import allocate, node, provider, quota, quota_with, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

FOREVER = 3_650 * DAY
BACKFILLS = pytest.mark.parametrize("setup", [[], [SetQueue(backfill=NO_BACKFILL)]])


def overdue_waiter(*setup, priority=LOW, wait_ms=FOREVER, rules=RULES_11):
    """Let `acme` hold one of eight cards for 30 days, and wait five hours for all of them."""
    harness = Harness(gpu_node("big"), quota("acme", gpu=8 * UNIT), *setup, rules=rules)
    harness.submit(allocate("acme", gpu=UNIT, duration_ms=30 * DAY))
    harness.submit(
        allocate("acme", gpu=8 * UNIT, priority=priority, duration_ms=HOUR, wait_ms=wait_ms)
    )
    harness.advance(5 * HOUR)
    harness.submit(allocate("acme", cpu=1))
    harness.advance(
        5 * MINUTE
    )  # The next review makes a request overdue once it has been overtaken.
    return harness


def card(agent="bolt", **fields):
    return allocate(agent, gpu=UNIT, **fields)


@BACKFILLS
@pytest.mark.parametrize(
    ("rules", "status"), [(RULES_9, GRANTED), (RULES_10, REJECTED), (RULES_11, GRANTED)]
)
def test_higher_priority_uses_the_idle_cards(setup, rules, status):
    assert overdue_waiter(*setup, rules=rules).submit(card(priority=CRITICAL)).status == status


@BACKFILLS
@pytest.mark.parametrize("duration_ms", [0, HOUR, 60 * DAY])
def test_higher_priorities_use_all_idle_cards_one_after_another(setup, duration_ms):
    harness = overdue_waiter(*setup)
    for priority in (MEDIUM, CRITICAL, HIGH, CRITICAL, CRITICAL, MEDIUM, CRITICAL):
        assert harness.submit(card(priority=priority, duration_ms=duration_ms)).status == GRANTED
        harness.advance(MINUTE)


def test_plan_still_stops_lower_priorities_after_urgent_work_has_passed_it():
    harness = overdue_waiter(priority=HIGH)
    harness.submit(card(priority=CRITICAL, duration_ms=60 * DAY))
    assert harness.submit(card(priority=LOW)).status == REJECTED


def test_batch_of_urgent_requests_uses_the_idle_cards():
    harness = overdue_waiter(node("cores", cpu=999))
    harness.submit(allocate("acme", cpu=1), allocate("bolt", cpu=1))
    others = [allocate("bolt", cpu=1, priority=CRITICAL)] * 64
    harness.submit(*others, *[card(priority=CRITICAL)] * 7)
    assert {each.status for each in harness.result.outcomes} == {GRANTED}


def test_queued_urgent_requests_take_freed_cards():
    harness = overdue_waiter(*[card("crux", duration_ms=DAY)] * 7)
    harness.submit(*(card(f"team{each}", priority=CRITICAL, wait_ms=DAY) for each in range(20)))
    harness.release(*range(1, 8))
    assert len(harness.state.queue.requests) == 1 + 20 - 7


@BACKFILLS
@pytest.mark.parametrize(("owner", "other"), [(LOW, LOW), (HIGH, LOW), (CRITICAL, CRITICAL)])
def test_same_or_lower_priority_leaves_the_idle_cards(setup, owner, other):
    assert overdue_waiter(*setup, priority=owner).submit(card(priority=other)).status == REJECTED


@BACKFILLS
def test_start_after_the_deadline_keeps_no_cards(setup):
    harness = overdue_waiter(*setup, priority=HIGH, wait_ms=DAY)
    assert harness.submit(card(priority=LOW)).status == GRANTED


def test_overdue_request_keeps_its_quota_from_its_own_teams_urgent_work():
    assert overdue_waiter().submit(card("acme", priority=CRITICAL)).status == REJECTED


def test_plan_yields_until_just_before_its_start():
    harness = overdue_waiter()
    harness.submit(allocate("acme", cpu=1))
    harness.advance_to(30 * DAY - MINUTE)
    harness.submit(allocate("acme", cpu=1))
    assert harness.submit(card(priority=CRITICAL)).status == GRANTED


def test_plan_stops_yielding_once_only_capacity_is_missing():
    harness = overdue_waiter()
    harness.submit(allocate("acme", cpu=1))  # This makes the plan.
    harness.submit(quota("acme", gpu=9 * UNIT))
    assert harness.submit(card(priority=CRITICAL)).status == REJECTED


@BACKFILLS
def test_urgent_waiter_starts_once_the_plan_ahead_awaits_quota(setup):
    harness = overdue_waiter(*setup)
    harness.submit(quota("acme", gpu=9 * UNIT))
    urgent = harness.submit(card(priority=CRITICAL, wait_ms=DAY))
    assert urgent.status == QUEUED
    harness.submit(quota("acme", gpu=8 * UNIT))
    harness.advance(1)
    assert has_started(harness, urgent.subject)


@BACKFILLS
def test_plan_is_not_made_again_for_each_grant(setup):
    harness = overdue_waiter(*setup)
    for _ in range(5):
        harness.advance(MINUTE)
        harness.submit(allocate("acme", cpu=1))
    assert len(harness.events(Promised)) == 1


def probe_idle_units(seed, rules):
    """Queue requests of teams at their limits, and try to take the idle units at each priority.

    Returns the priorities of the waiting requests, and those that were refused some.
    """
    draw = random.Random(seed)
    kind = draw.choice(["gpu", "gpu", "memory", "db_connections"])
    teams = ["acme", "crux", "dyne"][: draw.randint(1, 3)]
    setup = [node("cores", cpu=64), *draw.choice([[], [], [SetQueue(backfill=NO_BACKFILL)]])]
    for team in teams:
        make = provider if kind == "db_connections" else node
        setup.append(gpu_node(team) if kind == "gpu" else make(team, **{kind: 8 * UNIT}))
    harness = Harness(*setup, rules=rules, replicas=None)
    waiting = []
    for team in teams:
        limit = {kind: draw.randint(4, 8) * UNIT}
        harness.submit(
            draw.choice([quota(team, **limit), quota_with(team, agent_limits=vector(limit))])
        )
        held = {kind: draw.randint(1, 2) * UNIT}
        harness.submit(allocate(team, duration_ms=draw.choice([1, 30]) * DAY, **held))
        waiting.append((team, limit, draw.choice([LOW, LOW, MEDIUM, HIGH])))
    for team, limit, priority in waiting:
        wait_ms = draw.choice([12 * HOUR, FOREVER, FOREVER])
        harness.submit(allocate(team, priority=priority, wait_ms=wait_ms, **limit))
    harness.advance(draw.choice([0, 2, 5, 9]) * HOUR)
    harness.submit(*(allocate(team, cpu=1, priority=LOW) for team in teams))
    harness.advance(
        5 * MINUTE
    )  # The next review makes a request overdue once it has been overtaken.
    refused = []
    for priority in (LOW, MEDIUM, HIGH, CRITICAL):
        probe = allocate("bolt", priority=priority, **{kind: 2 * UNIT})
        outcomes = [harness.submit(probe) for _ in range(3 * len(teams))]
        if granted := [each.subject for each in outcomes if each.status == GRANTED]:
            harness.release(*granted)
        if len(granted) < len(outcomes):
            refused.append(priority)
    return [priority for _, _, priority in waiting], refused


def inverted_seeds(seeds, rules):
    """Return the seeds in which work is refused idle units, although it outranks every waiter."""
    inverted = []
    for seed in range(seeds):
        waiting, refused = probe_idle_units(seed, rules)
        if any(each > max(waiting) for each in refused):
            inverted.append(seed)
    return inverted


@pytest.mark.parametrize(
    "seeds", [6, pytest.param(300, marks=[pytest.mark.slow, pytest.mark.heavy])]
)
def test_no_random_waiter_keeps_idle_capacity_from_more_urgent_work(seeds):
    assert inverted_seeds(seeds, RULES_10)
    assert not inverted_seeds(seeds, RULES_11)
