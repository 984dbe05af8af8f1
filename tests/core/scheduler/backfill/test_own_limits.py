"""A request that waits only for a quota keeps no capacity from others."""

from dataclasses import replace

import pytest

from raftalloc.core import settle
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    ApplyQuotas,
    Renew,
    SetQueue,
    SwitchRules,
)
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode
from raftalloc.core.model.records import GRANTED, QUEUED, REJECTED
from raftalloc.core.model.rules import RULES, RULES_8, RULES_9
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.commands import allocate, node, provider, quota, quota_with, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tools.statemachine.replicas import Replicas

UNIT = 1_000
SUM = (("db_connections.*", 4 * UNIT),)
LIMITS = {
    "amount": [quota("acme", db_connections=4 * UNIT)],
    "count": [quota_with("acme", allocations_max=5)],
    "agent amount": [quota_with("acme", agent_limits=vector({"db_connections": 4 * UNIT}))],
    "agent count": [quota_with("acme", agent_allocations_max=5)],
    "department": [quota("sales", db_connections=4 * UNIT), quota("acme", "sales")],
    "sum": [ApplyQuotas((QuotaNode("acme", "", SUM),))],
}
FOUR = LIMITS["amount"]


def job(agent, units=1, **fields):
    return allocate(agent, db_connections=units * UNIT, **fields)


def waiter(units=1, **fields):
    return job("acme", units, priority=HIGH, wait_ms=DAY, **fields)


def new_harness(units, *setup, **options):
    return Harness(
        provider("db", db_connections=units * UNIT), node("n1", cpu=8), *setup, **options
    )


def queue_at_limit(harness):
    """Let `acme` hold four units and queue three, and start other work that overtakes them."""
    held = [harness.submit(job("acme")).subject for _ in range(4)]
    waiting = [harness.submit(waiter()).subject for _ in range(3)]
    harness.submit(allocate("other", agent_type="acme", cpu=1))
    return held, waiting


def started(harness):
    return [grant.request_id for grant in harness.last_events(Granted)]


@pytest.mark.parametrize("limit", LIMITS)
def test_others_get_the_idle_unit_and_waiters_follow_their_owner(limit):
    harness = new_harness(5, *LIMITS[limit], oracle=limit != "sum")
    harness.submit(allocate("acme", cpu=1))
    held, waiting = queue_at_limit(harness)

    assert harness.submit(job("bolt")).status == GRANTED
    for allocation_id, request_id in zip(held, waiting, strict=False):
        harness.release(allocation_id)
        assert started(harness) == [request_id]


@pytest.mark.parametrize("limit", ["amount", "agent amount", "department"])
@pytest.mark.parametrize("end", ["duration_ms", "lease_ttl_ms"])
def test_short_jobs_of_the_owner_keep_no_unit_idle(limit, end):
    harness = new_harness(5, *LIMITS[limit], oracle=True)
    others = [harness.submit(job("bolt")).subject for _ in range(2)]
    harness.submit(*[job("acme", **{end: MINUTE})] * 3)
    harness.submit(*[waiter(**{end: MINUTE})] * 3)  # They lack only capacity so far.
    harness.submit(allocate("other", agent_type="acme", cpu=1))
    for allocation_id in others:
        harness.release(allocation_id)

    assert harness.submit(job("bolt")).status == GRANTED


def test_other_agents_of_the_team_get_the_idle_unit():
    harness = new_harness(5, *LIMITS["agent amount"], oracle=True)
    queue_at_limit(harness)
    assert harness.submit(job("bolt", agent_type="acme")).status == GRANTED


def test_rules_8_keep_the_idle_unit_until_they_are_raised():
    harness = new_harness(5, *FOUR, rules=RULES_8)
    queue_at_limit(harness)
    assert harness.submit(job("bolt", wait_ms=DAY)).status == QUEUED

    harness.submit(SwitchRules(RULES_9))
    assert harness.live_grants()[-1].agent_id == "bolt"


def test_unit_freed_in_a_full_fleet_goes_to_others():
    harness = new_harness(5, *FOUR, oracle=True)
    first = harness.submit(job("bolt")).subject
    queue_at_limit(harness)
    second = harness.submit(job("bolt", wait_ms=DAY)).subject

    harness.release(first)
    assert started(harness) == [second]


def test_waiter_larger_than_the_idle_capacity_keeps_none():
    harness = new_harness(5, *FOUR, oracle=True)
    harness.submit(job("acme", 4), waiter(2), allocate("acme", cpu=1))
    assert harness.submit(job("bolt")).status == GRANTED


def test_known_start_keeps_no_idle_card():
    harness = Harness(node("n1", devices=("a100",) * 6, cpu=8), quota("acme", gpu=4_000))
    first = harness.submit(allocate("bolt", gpu=2_000)).subject
    harness.submit(allocate("acme", gpu=4_000, duration_ms=HOUR))
    harness.release(first)
    request = harness.submit(allocate("acme", gpu=3_000, priority=HIGH, wait_ms=DAY)).subject
    harness.submit(allocate("acme", cpu=1))

    assert harness.submit(allocate("bolt", gpu=2_000)).status == GRANTED
    harness.advance(HOUR)
    assert harness.live_grants()[-1].request_id == request


def hold_for_large_request(**options):
    """Return a harness in which one idle unit is kept for a request for two."""
    harness = new_harness(4, *FOUR, **options)
    held = [harness.submit(job("bolt", priority=LOW)).subject for _ in range(3)]
    harness.submit(waiter(2))
    assert harness.submit(job("bolt", priority=LOW)).status == REJECTED
    return harness, held


@pytest.mark.parametrize(
    "change",
    [
        quota_with("acme", allocations_max=0),
        quota_with("acme", budgets=(Budget("db_connections", 0),)),
    ],
)
def test_hold_ends_once_only_a_quota_is_in_the_way(change):
    harness, held = hold_for_large_request(oracle=True)
    harness.submit(change)
    harness.release(held[0])
    assert harness.submit(job("bolt", priority=LOW)).status == GRANTED


def test_renewals_review_no_plan_on_either_path(monkeypatch):
    harness, _ = hold_for_large_request()
    harness.submit(*[allocate("bolt", cpu=1, lease_ttl_ms=MINUTE)] * 8)
    renewals = [
        Renew(each.allocation_id, each.token, "bolt") for each in harness.live_grants()[-8:]
    ]
    reviews = []
    monkeypatch.setattr(settle, "drop_unusable_starts", lambda _: reviews.append(1) or ())

    assert harness.submit_at(harness.now_ms + 1, *renewals).status != REJECTED
    assert not reviews
    harness.submit(job("bolt"))
    assert reviews


def test_request_that_lacks_quota_and_then_capacity_is_protected():
    harness = new_harness(6, *FOUR, oracle=True)
    own = harness.submit(job("acme")).subject
    request = harness.submit(waiter(4)).subject
    harness.submit(allocate("acme", cpu=1))
    others = [harness.submit(job("bolt", priority=LOW)).subject for _ in range(4)]

    harness.release(own)
    assert harness.submit(job("bolt", priority=LOW)).status == REJECTED
    harness.release(*others[:2])
    assert started(harness) == [request]


def test_short_work_of_the_owner_does_not_cost_a_hold_its_capacity():
    harness = new_harness(4, quota_with("acme", allocations_max=1))
    others = harness.submit(job("bolt", 3, priority=LOW)).subject
    request = harness.submit(waiter(4)).subject
    harness.submit(job("bolt", priority=LOW))
    assert harness.submit(allocate("acme", cpu=1, duration_ms=MINUTE)).status == GRANTED

    harness.release(others)
    assert harness.submit(job("bolt", priority=LOW)).status == REJECTED
    harness.advance(MINUTE)
    assert harness.live_grants()[-1].request_id == request


def test_hold_ends_when_a_preemptor_claims_its_quota():
    harness = new_harness(5, *FOUR, SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0))
    harness.submit(allocate("victim", cpu=8, priority=LOW))
    others = harness.submit(job("bolt", 3, priority=LOW, protected=True)).subject
    harness.submit(waiter(3))
    assert harness.submit(job("bolt", priority=LOW)).status == REJECTED
    harness.submit(allocate("acme", cpu=8, db_connections=2 * UNIT, priority=CRITICAL, wait_ms=DAY))
    assert harness.state.planned_starts.claims

    harness.release(others)
    assert harness.submit(job("bolt", priority=LOW)).status == GRANTED


def test_owner_keeps_its_headroom_for_the_waiter():
    harness = new_harness(8, *FOUR, oracle=True)
    harness.submit(job("acme", 3), waiter(2))
    assert harness.submit(job("acme")).status == REJECTED


@pytest.fixture
def without_the_rule(monkeypatch):
    rules = replace(RULES[RULES_VERSION], quota_waits_keep_no_capacity=False)
    monkeypatch.setitem(RULES, RULES_VERSION, rules)


@pytest.mark.usefixtures("without_the_rule")
@pytest.mark.parametrize("limit", ["amount", "agent amount", "agent count", "department"])
def test_oracle_detects_idle_capacity(limit):
    harness = new_harness(5, *LIMITS[limit], oracle=True)
    harness.submit(allocate("acme", cpu=1))
    with pytest.raises(AssertionError, match="idle capacity is kept"):
        queue_at_limit(harness)


@pytest.mark.usefixtures("without_the_rule")
@pytest.mark.parametrize("limit", ["agent count", "sum"])
def test_random_tester_detects_idle_capacity(limit):
    harness = new_harness(5, *LIMITS[limit], replicas=None)
    harness.submit(allocate("acme", cpu=1))
    queue_at_limit(harness)
    with pytest.raises(AssertionError, match="idle capacity is kept"):
        list(map(Replicas().apply, harness.entries))
