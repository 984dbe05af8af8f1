"""The queue does not start a request that another pending request would then preempt."""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted, Preempting, Promised, Queued
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from tests.core.support.commands import allocate, node, quota_with
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

FIFO = c.SetQueue(order=c.FIFO, preemption=c.LOWER_PRIORITY)
RECLAIM = (c.SetQueue(reclaim=c.RECLAIM_NOMINAL), quota_with("owner", nominal=(("cpu", 4),)))


def request(agent, priority, **options):
    return allocate(agent, cpu=4, priority=priority, wait_ms=DAY, **options)


def compete(settings, first, second, *, gap_ms=0, **options):
    """Open a node that fits one of two requests. Return the agents granted and those preempted."""
    harness = Harness(node("n", cpu=4), c.Cordon("n"), *settings, first, **options)
    harness.submit_at(harness.now_ms + gap_ms, second)
    harness.submit(c.Uncordon("n"))
    harness.advance(2 * MINUTE)
    return harness.values(Granted, "agent_id"), harness.values(Preempting, "agent_id")


@pytest.mark.parametrize("order", c.ORDERS)
def test_higher_priority_starts_first_under_every_order(order):
    settings = [c.SetQueue(order=order, preemption=c.LOWER_PRIORITY)]
    assert compete(settings, request("low", c.LOW), request("high", c.HIGH)) == (["high"], [])


def test_rules_2_grant_and_then_preempt():
    result = compete([FIFO], request("low", c.LOW), request("high", c.HIGH), rules=2)
    assert result == (["low", "high"], ["low"])


def test_owner_starts_before_a_borrower_of_higher_priority():
    assert compete(RECLAIM, request("other", c.HIGH), request("owner", c.LOW)) == (["owner"], [])


@pytest.mark.parametrize(("rules", "victims"), [(6, []), (5, ["other"])])
def test_owner_starts_first_if_the_option_that_fits_is_within_its_nominal(rules, victims):
    smaller = PlacementSpec(alternatives=(Alternative((("cpu", 4),)),))
    owner = allocate("owner", cpu=8, priority=c.LOW, wait_ms=DAY, terms=smaller)
    _, notified = compete(RECLAIM, request("other", c.HIGH), owner, rules=rules)
    assert notified == victims


def test_smaller_borrower_starts_first_under_fair_reclaim():
    fair = c.SetQueue(order=c.FIFO, reclaim=c.RECLAIM_FAIR)
    setup = [fair, node("busy", cpu=4), request("rich", c.LOW, protected=True)]
    assert compete(setup, request("rich", c.LOW), request("poor", c.LOW)) == (["rich", "poor"], [])


def test_priority_does_not_take_the_turn_of_an_owner():
    result = compete([FIFO, *RECLAIM], request("owner", c.LOW), request("other", c.HIGH))
    assert result == (["owner"], [])


@pytest.mark.parametrize(
    ("low", "high"),
    [
        ({"protected": True}, {}),
        ({"duration_ms": MINUTE}, {}),
        ({}, {"terms": PlacementSpec(non_preempting=True)}),
    ],
)
def test_request_that_cannot_be_preempted_keeps_its_turn(low, high):
    granted, victims = compete(
        [FIFO], request("low", c.LOW, **low), request("high", c.HIGH, **high)
    )
    assert (granted[0], victims) == ("low", [])


@pytest.mark.parametrize("duration_ms", [80_000, 90_000])
@pytest.mark.parametrize(("rules", "victims"), [(6, []), (5, ["low"])])
def test_request_that_would_end_within_its_grace_period_yields(duration_ms, rules, victims):
    low = request("low", c.LOW, duration_ms=duration_ms)
    _, notified = compete([FIFO], low, request("high", c.HIGH), rules=rules)
    assert notified == victims


def compete_for_planned_node(settings, **options):
    """Plan LOW's start on a busy node, queue HIGH behind it, and free the node early."""
    running = allocate("running", cpu=3, duration_ms=HOUR, protected=True)
    harness = Harness(node("n", cpu=4), *settings, running, request("low", c.LOW), **options)
    harness.submit(allocate("overtaker", cpu=1, duration_ms=MINUTE, wait_ms=DAY))
    assert harness.values(Promised, "request_id") == harness.values(Queued, "request_id")
    harness.submit(request("high", c.HIGH))
    harness.advance(2 * MINUTE)
    grant = harness.live_grants()[0]
    harness.submit(c.Release(grant.allocation_id, grant.token, grant.agent_id))
    harness.advance(2 * MINUTE)
    return harness.values(Granted, "agent_id")[2:], harness.values(Preempting, "agent_id")


def test_planned_start_does_not_keep_out_a_preemptor():
    assert compete_for_planned_node([FIFO]) == (["high"], [])


def test_under_rules_3_a_planned_request_starts_and_is_preempted():
    assert compete_for_planned_node([FIFO], rules=3) == (["low", "high"], ["low"])


def test_planned_start_is_kept_without_preemption():
    assert compete_for_planned_node([c.SetQueue(order=c.FIFO)]) == (["low"], [])


@pytest.mark.parametrize(("rules", "victims"), [(4, ["running"]), (3, ["running", "small"])])
def test_new_head_searches_for_victims_before_its_capacity_is_backfilled(rules, victims):
    settings = c.SetQueue(backfill=c.GREEDY, preemption=c.LOWER_PRIORITY, min_run_ms=0)
    running = allocate("running", cpu=3, priority=c.LOW)
    harness = Harness(settings, node("shared", cpu=4), running, node("other", cpu=4), rules=rules)
    # These end together, which frees one whole node and one core of the shared one.
    harness.submit(*(allocate(cpu=cpu, duration_ms=HOUR, protected=True) for cpu in (4, 1)))
    harness.submit(request("high", c.HIGH), request("high", c.HIGH))
    harness.submit(allocate("small", cpu=1, priority=c.LOW, wait_ms=DAY))
    harness.advance(HOUR)
    assert harness.values(Preempting, "agent_id") == victims


@pytest.mark.parametrize(("hours", "winner"), [(3, "high"), (4, "low")])
def test_under_rules_3_an_aged_request_yields_until_it_is_overdue(hours, winner):
    requests = request("low", c.LOW), request("high", c.HIGH)
    settings = [c.SetQueue(preemption=c.LOWER_PRIORITY)]
    granted, _ = compete(settings, *requests, gap_ms=hours * HOUR, rules=3)
    assert granted[0] == winner
