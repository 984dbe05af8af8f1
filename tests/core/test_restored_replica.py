"""Cases in which a cache once made a restarted replica diverge.

After every entry, the harness compares the live state with one that was just restored.
"""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaOverrun
from raftalloc.core.model.rules import RULES, RULES_2
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    PlacementSpec,
    Spread,
)
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve
from tests.core.support.harness import HOUR, MINUTE, SECOND, Harness

all_rules = pytest.mark.parametrize("rules", RULES)
since_rules_2 = pytest.mark.parametrize("rules", [each for each in RULES if each >= RULES_2])


def is_live(harness, outcome):
    return harness.state.allocations.row(outcome.subject) >= 0


@all_rules
def test_request_waits_until_burst_time_has_refilled(rules):
    bursts = quota_with("a", burst=2000, burst_ms=40 * SECOND)
    harness = Harness(node("box", cpu=16), bursts, quota("a", cpu=4), rules=rules)
    harness.submit(allocate(cpu=2), allocate(cpu=4, duration_ms=45 * SECOND))
    waiting = harness.submit(allocate(cpu=4, wait_ms=HOUR))
    harness.advance(55 * SECOND)
    harness.advance(MINUTE)
    at_ms, grant = harness.timed_events(Granted)[-1]
    assert (at_ms, grant.request_id) == (86 * SECOND, waiting.subject)


@pytest.mark.parametrize("rules", [1, 2])
def test_release_that_ends_a_burst_still_retries_in_the_next_entry(rules):
    bursts = quota_with("a", burst=2000, burst_ms=40 * SECOND)
    harness = Harness(node("box", cpu=16), bursts, quota("a", cpu=4), rules=rules)
    bursting = harness.submit(allocate(cpu=2), allocate(cpu=4))
    waiting = harness.submit(allocate(cpu=4, wait_ms=HOUR))
    harness.advance(45 * SECOND)
    harness.release(bursting.subject)
    harness.submit_at(harness.now_ms + 1, c.Tick())
    assert is_live(harness, waiting)


@all_rules
def test_losing_the_emptiest_domain_wakes_a_spread_request(rules):
    harness = Harness(node("n1", cpu=8), node("n2", cpu=2), allocate("b", cpu=2), rules=rules)
    spread = allocate(
        cpu=1, wait_ms=HOUR, terms=PlacementSpec(spread=(Spread("", ("agent", "a")),))
    )
    waiting = harness.submit(spread, spread)
    assert not is_live(harness, waiting)
    harness.submit(c.Cordon("n2"))
    assert is_live(harness, waiting) == (rules >= 3)
    harness.advance(1)
    assert is_live(harness, waiting)


@all_rules
def test_returning_node_wakes_a_packed_gang_that_uses_only_providers(rules):
    harness = Harness(node("n", cpu=1), provider("p", api_quota=2), c.Cordon("n"), rules=rules)
    terms = PlacementSpec(gang_layout=GANG_PACK)
    waiting = harness.submit(allocate(api_quota=1, count=2, gang=True, wait_ms=HOUR, terms=terms))
    harness.submit(provider("p", api_quota=3))  # The retry caches its blocker.
    assert not is_live(harness, waiting)
    harness.submit(c.Uncordon("n"))
    harness.advance(1)
    assert is_live(harness, waiting)


@all_rules
def test_delegating_a_token_again_wakes_its_request(rules):
    harness = Harness(node("n", cpu=1), quota_with("a", budgets=(Budget("cpu", 999),)), rules=rules)
    delegate = c.DelegateBudget("token", "a", "a", (("cpu", 100),), SECOND)
    harness.submit(delegate, allocate(cpu=1, duration_ms=2 * SECOND))
    waiting = harness.submit(
        allocate(cpu=1, duration_ms=SECOND, wait_ms=HOUR, terms=PlacementSpec(budget="token"))
    )
    harness.advance(3 * SECOND)
    harness.submit(delegate)
    harness.advance(1)
    assert is_live(harness, waiting)


@all_rules
def test_reservation_that_opens_on_private_quota_wakes_a_borrower(rules):
    harness = Harness(
        node("n", cpu=16),
        quota_with("root", nominal=(("cpu", 4),)),
        quota_with("a", nominal=(("cpu", 4),), lending=(("cpu", 0),)),
        reserve(cpu=4, start_ms=MINUTE, duration_ms=HOUR),
        rules=rules,
    )
    waiting = harness.submit(allocate("b", cpu=4, wait_ms=HOUR))
    assert not is_live(harness, waiting)
    harness.advance(MINUTE)
    assert is_live(harness, waiting)


@all_rules
def test_replaying_a_quota_change_does_not_repeat_its_overrun_check(rules):
    harness = Harness(node("n", cpu=8), c.SetQueue(reclaim=c.RECLAIM_NOMINAL), rules=rules)
    harness.replicas.follower_folds = True
    harness.submit(reserve(cpu=4, start_ms=MINUTE, duration_ms=HOUR), quota("a", cpu=2))
    harness.replicas.follower_folds = False
    harness.advance(MINUTE)
    assert harness.events(QuotaOverrun) == []


@since_rules_2
def test_cancelling_a_standing_reservation_allows_a_plan(rules):
    harness = Harness(node("n", cpu=8), rules=rules)
    standing = harness.submit(reserve(cpu=2, start_ms=0, duration_ms=0))
    short = allocate(cpu=1, duration_ms=MINUTE)
    waiting = harness.submit(short, allocate(cpu=8, wait_ms=HOUR))
    harness.submit(short)
    harness.advance(20 * SECOND)
    harness.submit(c.CancelReservation(standing.subject))
    harness.submit(short)
    assert harness.values(Promised, "request_id") == [waiting.subject]


@pytest.mark.slow
@all_rules
def test_cancelling_a_preemptor_lets_its_victim_pass_a_plan(rules):
    settings = c.SetQueue(
        order=c.FAIR_SHARE, preemption=c.LOWER_PRIORITY, grace_ms=SECOND, min_run_ms=0
    )
    timed = {"duration_ms": HOUR, "protected": True}
    harness = Harness(node("n", cpu=12), settings, rules=rules)
    harness.submit(allocate("rich", cpu=4, **timed), allocate("b", cpu=2, **timed))
    harness.submit(allocate("victim", cpu=2, priority=c.LOW, wait_ms=HOUR, requeue=True))
    preemptor = harness.submit(
        allocate("rich", cpu=5, count=2, priority=c.HIGH, wait_ms=HOUR, **timed)
    )
    harness.advance(2 * SECOND)
    harness.submit(allocate("b", cpu=12, priority=c.LOW, wait_ms=2 * HOUR))
    harness.submit(c.Resize(preemptor.subject, harness.state.token, "rich", (("cpu", 4),)))
    assert harness.values(Granted, "agent_id").count("victim") == 1
    harness.submit(c.Cancel(preemptor.subject, "rich"))
    harness.advance(1)
    assert harness.values(Granted, "agent_id").count("victim") == 2


@pytest.mark.slow
@all_rules
def test_plan_that_counts_on_another_requests_victims(rules):
    settings = c.SetQueue(preemption=c.LOWER_PRIORITY, grace_ms=MINUTE, min_run_ms=0)
    harness = Harness(node("n", cpu=8, disk=9), node("m", cpu=2), settings, rules=rules)
    harness.submit(
        allocate(cpu=8, priority=c.LOW, duration_ms=HOUR), allocate(cpu=1, duration_ms=MINUTE)
    )
    harness.submit(allocate(cpu=3, priority=c.HIGH, wait_ms=HOUR))
    harness.submit(allocate(cpu=4, disk=1, priority=c.LOW, wait_ms=HOUR, duration_ms=MINUTE))
    harness.submit(allocate(disk=1, priority=c.LOW))
    harness.advance(1)
    assert len(harness.events(Promised)) == 2


@pytest.mark.slow
@all_rules
def test_claim_that_replaces_a_plan_frees_the_planned_node(rules):
    settings = c.SetQueue(preemption=c.LOWER_PRIORITY, grace_ms=MINUTE, min_run_ms=10 * SECOND)
    harness = Harness(node("n", cpu=4), node("m", cpu=4), settings, rules=rules)
    harness.submit(
        allocate(cpu=4, priority=c.LOW), allocate(cpu=2, duration_ms=HOUR, protected=True)
    )
    harness.submit(allocate(cpu=4, priority=c.HIGH, wait_ms=2 * HOUR))
    waiting = harness.submit(allocate(cpu=2, priority=c.LOW, wait_ms=HOUR))
    assert not is_live(harness, waiting)
    harness.advance(20 * SECOND)
    assert is_live(harness, waiting)


@since_rules_2
def test_draw_by_another_agent_frees_the_owners_agent_limit(rules):
    limits = quota_with("a", agent_limits=(("cpu", 4),))
    harness = Harness(node("n", cpu=8), limits, rules=rules)
    harness.submit(reserve(cpu=4, start_ms=0, duration_ms=0, shared_with=("b",)))
    waiting = harness.submit(allocate(cpu=2, wait_ms=HOUR))
    assert not is_live(harness, waiting)
    harness.submit(allocate("b", cpu=2))
    harness.advance(1)
    assert is_live(harness, waiting)


@since_rules_2
def test_order_of_requeued_victims_does_not_depend_on_cached_blockers(rules):
    settings = c.SetQueue(
        order=c.FAIR_SHARE, backfill=c.GREEDY, preemption=c.LOWER_PRIORITY, grace_ms=0, min_run_ms=0
    )
    low = {"priority": c.LOW, "wait_ms": HOUR, "requeue": True}
    harness = Harness(node("n", cpu=7), settings, rules=rules)
    harness.submit(allocate("b", cpu=1, protected=True))
    harness.submit(allocate("short", cpu=1, protected=True, duration_ms=SECOND))
    harness.submit(allocate("small", cpu=1, **low), allocate("large", cpu=4, **low))
    harness.submit(allocate("rich", cpu=5, count=2, priority=c.HIGH, wait_ms=HOUR))
    harness.submit(allocate("b", cpu=1, **low))
    harness.advance(SECOND)
    last = "b" if RULES[rules].screened_buckets else "small"
    assert harness.values(Granted, "agent_id")[-2:] == ["rich", last]


@all_rules
def test_releasing_an_over_quota_victim_allows_a_plan(rules):
    settings = c.SetQueue(reclaim=c.RECLAIM_NOMINAL, grace_ms=HOUR, min_run_ms=0)
    harness = Harness(node("n", cpu=8), settings, quota_with("b", grace_ms=0), rules=rules)
    victim = harness.submit(allocate("b", cpu=2))
    harness.submit(quota("b", cpu=0))
    short = allocate(cpu=1, duration_ms=MINUTE)
    waiting = harness.submit(short, allocate(cpu=8, wait_ms=HOUR))
    harness.submit(short)
    harness.release(victim.subject)
    harness.submit(short)
    assert harness.values(Promised, "request_id") == [waiting.subject]


@since_rules_2
def test_reservation_that_changes_a_gangs_first_node_wakes_it(rules):
    """The first member takes the roomiest node, and the other must follow it to that zone."""
    zones = {"n1": "far", "n2": "near", "n3": "near"}
    nodes = (node(name, cpu=2, attributes=(("zone", zone),)) for name, zone in zones.items())
    harness = Harness(*nodes, rules=rules)
    affinity = Affinity(key="zone", label=("workflow", "gang"))
    terms = PlacementSpec(affinity=(affinity,), gang_layout=GANG_STRICT_SPREAD)
    gang = allocate(cpu=1, count=2, gang=True, workflow_id="gang", wait_ms=HOUR, terms=terms)
    waiting = harness.submit(gang)
    assert not is_live(harness, waiting)
    harness.submit(reserve("b", cpu=1, start_ms=harness.now_ms, duration_ms=HOUR))
    harness.advance(1)
    assert is_live(harness, waiting)
