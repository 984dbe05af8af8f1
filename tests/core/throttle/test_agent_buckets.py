"""A limit for each agent: which bucket a caller gets, and when that is removed."""

import gc
import sys
from dataclasses import replace
from random import Random  # noqa: TID251 - seeded
from types import FunctionType, ModuleType

import pytest

from raftalloc.core.codec.entries import encode_state
from raftalloc.core.model import rejections
from raftalloc.core.model.accounting.billing import CallsBilled, MeterReading
from raftalloc.core.model.cluster.access import Bind
from raftalloc.core.model.commands import HIGH, ApplyQuotas, Origin
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate, Feedback, LimitSpec
from raftalloc.core.model.throttling.throttle_events import CallThrottled
from raftalloc.core.query.throttle import describe, limit_statuses
from raftalloc.core.throttle import agent_buckets
from tests.core.support.commands import allocate, code_of, provider, quota
from tests.core.support.harness import HOUR, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate
from tools.support.released_rules import required_rules

EACH = "each_agent:customer"
ACME, BOLT = caller("acme", "customer"), caller("bolt", "customer")
PRO = caller("zeta", "pro")


@pytest.fixture
def harness():
    harness = ThrottleHarness()
    harness.submit(quota("customer"), quota("pro", "customer"), quota("other"))
    harness.set(rate(3), scope=EACH)
    return harness


def scopes(harness):
    return list(harness.state.throttle.provider(NAME).limits)


def test_every_agent_under_the_quota_has_its_own_bucket(harness):
    assert [harness.exhaust(who) for who in (ACME, BOLT, PRO, ACME)] == [3, 3, 3, 0]
    harness.assert_replays()


def test_agent_outside_the_quota_is_not_covered(harness):
    assert code_of(harness.acquire(who=caller("a", "other"))) == rejections.UNKNOWN_RATE_LIMIT


def test_callers_without_an_id_share_one_bucket(harness):
    assert [harness.exhaust(caller("", team)) for team in ("customer", "pro")] == [3, 0]


@pytest.mark.parametrize("agent_id", ["a,", "a, each_agent:pro", ", ", "tenant:x, y"])
def test_agent_id_cannot_imitate_another_scope(harness, agent_id):
    harness.set(rate(9), scope="each_agent:pro")
    assert harness.exhaust(caller(agent_id, "customer")) == 3
    assert throttle.configured_scope(scopes(harness)[-1]) == EACH


@pytest.mark.parametrize("scope", ["agent:zeta", "each_agent:pro"])
def test_nearer_limit_replaces_it(harness, scope):
    harness.set(rate(9), scope=scope)
    assert [harness.exhaust(who) for who in (PRO, ACME)] == [9, 3]


@pytest.mark.parametrize(("amount", "admitted"), [(9, 3), (2, 2)])
def test_nested_limit_applies_beside_it(harness, amount, admitted):
    harness.set(rate(amount), scope="each_agent:pro", nested=True)
    assert harness.exhaust(PRO) == admitted


@pytest.mark.parametrize("scope", ["", "quota:customer"])
def test_shared_limit_caps_the_total(harness, scope):
    harness.set(rate(5), scope=scope)
    assert [harness.exhaust(who) for who in (ACME, BOLT)] == [3, 2]


def test_agent_that_floods_keeps_nothing_from_others(harness):
    harness.set(rate(6))
    for _ in range(300):
        harness.acquire(who=ACME, wait=True, sleep=True)
    assert harness.exhaust(BOLT) == 3


def test_calls_under_an_allocation_count(harness):
    harness.submit(provider("gateway", api_quota__llm=10**9))
    allocation = harness.submit(allocate("acme", agent_type="customer", api_quota__llm=10**7))
    assert harness.exhaust(caller(allocation=allocation.subject)) == 3
    assert harness.exhaust(ACME) == 0


def test_agent_ids_are_private_to_the_tenants_below_the_quota(harness):
    harness.submit(quota("lite", "customer"))
    harness.submit(*(Bind(name, "agent", name, "", HIGH) for name in ("pro", "lite", "customer")))

    def admits(principal, team):
        permit = AcquirePermit(caller("worker", team), next(harness.ids), cost(3))
        return harness.submit(permit, origin=Origin(principal)).status == DONE

    assert all(admits(team, team) for team in ("pro", "lite", "customer"))
    assert not admits("unscoped", "customer")


def test_change_or_recreation_adds_no_tokens(harness):
    harness.exhaust(ACME)
    harness.set(rate(30), scope=EACH)
    assert harness.exhaust(ACME) == 0
    harness.delete(EACH)
    harness.restart()
    harness.set(rate(3), scope=EACH)
    assert harness.exhaust(ACME) == 0


def test_bucket_is_removed_only_once_it_is_full(harness):
    harness.set(rate(3, 3 * HOUR), scope=EACH)
    harness.exhaust(ACME)
    harness.advance(2 * HOUR)
    assert harness.exhaust(ACME) == 2
    harness.advance(4 * HOUR)
    assert scopes(harness) == [EACH]
    harness.assert_replays()


@pytest.mark.parametrize("seed", range(3))
def test_no_agent_exceeds_the_bound_across_removals_and_restarts(harness, seed):
    rng = Random(seed)
    harness.set(rate(1, MINUTE, burst=3), scope=EACH)
    excess = dict.fromkeys((ACME, BOLT, PRO), 0)  # In milliseconds of refill.
    for _ in range(100):
        elapsed_ms = rng.choice([0, 20 * SECOND, 125 * SECOND, 5 * MINUTE])
        harness.advance(elapsed_ms)
        if rng.random() < 0.1:
            harness.restart()
        excess = {who: max(0, each - elapsed_ms) for who, each in excess.items()}
        who = rng.choice(list(excess))
        excess[who] += harness.exhaust(who) * MINUTE
        assert 2 * MINUTE < excess[who] <= 3 * MINUTE


def test_it_is_listed_once_with_the_lowest_level_and_all_waiters(harness):
    harness.acquire(who=BOLT)
    for _ in range(5):
        harness.acquire(who=ACME, wait=True)
    (status,) = limit_statuses(harness.state, NAME, harness.now_ms)
    assert (status.limit.scope, status.waiters) == (EACH, 2)
    assert harness.free(EACH) == [0]
    assert harness.state.throttle.limit_count == 1


def test_explanation_names_the_agent_and_statistics_do_not(harness):
    harness.exhaust(ACME)
    assert "agent acme" in describe(harness.state, NAME, harness.why(who=ACME))
    assert harness.events(CallThrottled)[-1].blocker.endswith(EACH)


@pytest.mark.parametrize("scope", [EACH, "agent:acme"])
@pytest.mark.parametrize("error", [{"rate_limited": 1}, {"billing_error": "unpaid"}])
def test_error_on_an_own_account_stops_only_that_agent(harness, scope, error):
    harness.set(rate(100))
    harness.set(rate(100), scope="quota:customer")
    harness.set(rate(3), scope=scope, own_account=True)
    Holder(harness, ACME).report(**error)
    assert [harness.admits(who=who) for who in (ACME, BOLT)] == [False, True]


def test_full_table_refuses_only_new_agents(harness, monkeypatch):
    monkeypatch.setattr(agent_buckets, "AGENT_BUCKETS_MAX", 2)
    assert harness.admits(who=ACME)
    assert code_of(harness.acquire(who=BOLT)) == rejections.THROTTLE_FULL
    assert harness.admits(who=ACME)


def admit_agents(harness, team):
    """Return how many of 20 new agents are admitted."""
    callers = [caller(f"agent{next(harness.ids)}", team) for _ in range(20)]
    return sum(harness.acquire(who=who).status == DONE for who in callers)


@pytest.mark.parametrize(("rules", "admitted"), [(9, [9, 0, 0, 0]), (10, [9, 4, 0, 5])])
def test_limit_has_a_share_of_a_full_table_and_a_deleted_one_has_none(monkeypatch, rules, admitted):
    monkeypatch.setattr(agent_buckets, "AGENT_BUCKETS_MAX", 10)
    harness = ThrottleHarness(rules=rules)
    harness.submit(quota("crawl"), quota("shop"))
    harness.set(rate(3, HOUR), scope="each_agent:crawl")
    counts = [admit_agents(harness, "crawl")]
    harness.set(rate(3), scope="each_agent:shop")
    counts += [admit_agents(harness, team) for team in ("shop", "crawl")]
    harness.delete("each_agent:crawl")
    harness.restart()
    assert [*counts, admit_agents(harness, "shop")] == admitted
    harness.assert_replays()


@pytest.mark.parametrize("rules", [9, 10])
def test_listing_says_whether_a_new_agent_would_be_rejected(monkeypatch, rules):
    monkeypatch.setattr(agent_buckets, "AGENT_BUCKETS_MAX", 10)
    harness = ThrottleHarness(rules=rules)
    harness.set(rate(100))
    for team in ("crawl", "shop"):
        harness.submit(quota(team))
        harness.set(rate(3, HOUR), scope=f"each_agent:{team}")
        for number in range(12):
            statuses = limit_statuses(harness.state, NAME, harness.state.now_ms)
            listed = {each.limit.scope: each.rejects_new_agents for each in statuses}
            is_rejected = harness.acquire(who=caller(f"{team}{number}", team)).status != DONE
            assert listed[f"each_agent:{team}"] == is_rejected
            assert not listed[throttle.PROVIDER_SCOPE]
        assert is_rejected


def test_unknown_quota_is_rejected(harness):
    assert code_of(harness.set(rate(1), scope="each_agent:typo")) == rejections.UNKNOWN_QUOTA


@pytest.mark.parametrize(
    "command",
    [
        throttle.SetRateLimit(NAME, EACH, LimitSpec((rate(1),))),
        throttle.DeleteRateLimit(NAME, EACH),
        throttle.SetRateLimit(NAME, "agent:a", LimitSpec((rate(1),), own_account=True)),
    ],
)
def test_it_needs_rules_9(command):
    assert required_rules(command) == 9


def one_call(agent_id):
    """Return the token requests of a limiter that makes one call, reports it, and confirms the reply."""
    one = cost(1)
    who, holder = caller(agent_id, "customer"), f"limiter_{agent_id}"
    reading = MeterReading(True, reported=one)
    return (
        DrawRate(who, holder, 1, need=one, want=one, billing=MeterReading(True)),
        DrawRate(who, holder, 2, one, feedback=Feedback(successes=1), billing=reading),
        DrawRate(who, holder, 3, one, billing=replace(reading, confirmed_reported=one)),
    )


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_meter_outlives_the_bucket_only_if_it_is_unconfirmed(harness, is_confirmed):
    take, report, confirmation = one_call("acme")
    harness.submit(take, report, confirmation if is_confirmed else replace(report, sequence=3))
    harness.restart()
    harness.advance(HOUR)
    assert scopes(harness) == [EACH]
    assert bool(harness.state.meters.retired) != is_confirmed
    harness.assert_replays()


def test_call_is_billed_although_its_type_is_rejected_before_the_report(harness):
    take, report, _ = one_call("acme")
    unknown = caller("acme", "nobody")
    harness.set(rate(3))
    harness.submit(replace(take, caller=unknown))
    harness.submit(ApplyQuotas((QuotaNode("default", "", (), 0, QuotaSpec(refuse_unknown=True)),)))
    assert code_of(harness.submit(replace(report, caller=unknown))) == rejections.UNKNOWN_QUOTA
    assert harness.events(CallsBilled)[-1].reported_total == cost(1)


def come_and_go(harness, numbers):
    """Let 1,000 agents a second make one call each. Return the snapshot's size five minutes later."""
    for start in range(0, len(numbers), 100):
        calls = [one_call(f"customer_{number}") for number in numbers[start : start + 100]]
        outcomes = harness.apply(harness.now_ms, [each for call in calls for each in call]).outcomes
        assert all(each.status == DONE for each in outcomes)
        harness.advance(100)
        harness.history, harness.log = [], []
    harness.advance(5 * MINUTE)
    harness.history, harness.log, harness.result = [], [], None
    return len(encode_state(harness.state))


def test_agents_that_have_gone_leave_nothing_in_the_snapshot(harness):
    first = come_and_go(harness, range(10))
    assert come_and_go(harness, range(10, 500)) <= 1.1 * first


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_memory_and_snapshot_recover_from_100_000_agents(harness):
    def measure(numbers):
        snapshot = come_and_go(harness, numbers)
        gc.collect()
        return snapshot, retained_bytes(harness.state)

    first, last = measure(range(1_000)), measure(range(1_000, 100_000))
    print(f"bytes of snapshot and state: {first} after 1,000 agents, {last} after 100,000")
    assert last[0] <= 1.1 * first[0]
    assert last[1] <= 1.1 * first[1]


def retained_bytes(root):
    """Total the sizes of the objects that `root` refers to, apart from code."""
    sizes, unvisited = {}, [root]
    while unvisited:
        each = unvisited.pop()
        if id(each) not in sizes and not isinstance(each, type | ModuleType | FunctionType):
            sizes[id(each)] = sys.getsizeof(each)
            unvisited += gc.get_referents(each)
    return sum(sizes.values())
