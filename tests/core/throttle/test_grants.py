"""Rates granted to allocations, and the fallback set-aside."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import CRITICAL, Drain, Origin, Release, Resize
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.throttling.throttle import (
    FALLBACK_MS,
    HOLD_MS,
    Feedback,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from tests.core.support.commands import allocate, code_of, node, provider
from tests.core.support.harness import MINUTE, SECOND, Harness
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate


def grant(harness, **demand):
    harness.submit(provider("gateway", **dict.fromkeys(demand, 10**9)))
    outcome = harness.submit(allocate("owner", **demand))
    assert outcome.status == GRANTED
    return outcome, caller(allocation=outcome.subject, name="")


@pytest.mark.parametrize(
    "demand", [{"api_quota": 600_000}, {"api_quota__llm": 600_000}, {"query_capacity": 10_000}]
)
def test_a_grant_is_a_rate_without_any_limit(demand):
    harness = ThrottleHarness()
    outcome, owner = grant(harness, **demand)
    assert harness.exhaust(owner) == 10
    harness.advance(500)
    assert harness.exhaust(owner) == 5
    harness.submit(Release(outcome.subject, outcome.token, "owner"))
    assert code_of(harness.acquire(who=owner)) == "ALREADY_ENDED"
    harness.advance(MINUTE)
    assert harness.state.throttle.providers == {}


@pytest.mark.parametrize("order", [1, -1])
def test_others_cannot_take_the_share_which_follows_resize_and_release(order):
    harness = ThrottleHarness(rate(10, burst=100))
    outcome, owner = grant(harness, api_quota__llm=180_000)

    def admitted_after(duration_ms):
        harness.advance(duration_ms)
        callers = [owner, caller("b", priority=CRITICAL)]
        return [harness.exhaust(who) for who in callers[::order]][::order]

    assert admitted_after(0) == [30, 70]
    assert admitted_after(SECOND) == [3, 7]
    harness.submit(Resize(outcome.subject, outcome.token, "owner", (("api_quota.llm", 600_000),)))
    assert admitted_after(SECOND) == [10, 0]
    assert harness.why().reason == "RESERVED"
    harness.submit(Release(outcome.subject, outcome.token, "owner"))
    harness.advance(SECOND)
    assert harness.exhaust() == 10


def test_grants_above_the_limit_do_not_break_it():
    harness = ThrottleHarness(rate(10))
    owners = [grant(harness, api_quota__llm=600_000)[1] for _ in range(3)]
    assert sum(map(harness.exhaust, owners)) == 10


def test_only_the_owner_uses_a_grant_and_must_name_one_of_several():
    harness = ThrottleHarness()
    outcome, owner = grant(harness, api_quota__llm=60_000, query_capacity=1_000)
    assert code_of(harness.acquire(who=owner)) == "NO_RATE_GRANTED"
    command = Holder(harness, caller(allocation=outcome.subject)).command(need=cost(1))
    assert code_of(harness.submit(command, origin=Origin("other"))) == "WRONG_OWNER"
    assert harness.submit(command).status == DONE


@pytest.mark.slow
def test_the_fast_path_reserves_the_same_share():
    harness = ThrottleHarness(rate(10))
    harness.submit(node("n", cpu=8_000))
    harness.submit(provider("gateway", api_quota__llm=10**9))
    for _ in range(3):
        harness.submit(allocate("owner", cpu=1_000, api_quota__llm=120_000))
    assert harness.exhaust() == 4
    harness.advance(HOLD_MS)
    replayed = Harness()
    for entry, events in harness.history[1:]:
        assert replayed.apply(entry.at_ms, entry.envelopes).events == events
    assert replayed.replicas.batched


def leases(holder):
    return holder.request_tokens(fallback=True).fallback_until_ms > 0


def test_a_fallback_share_has_one_holder_until_returned_or_expired():
    harness = ThrottleHarness(rate(100), fallback_percent=20, fallback_clients=2)
    assert harness.exhaust() == 80
    first, _, third, fourth = holders = [Holder(harness) for _ in range(4)]
    assert list(map(leases, holders)) == [True, True, False, False]
    harness.advance(FALLBACK_MS)
    harness.restart()
    assert not leases(third)
    first.request_tokens(fallback=False)
    assert (leases(third), leases(fourth)) == (True, False)
    harness.advance(HOLD_MS)
    assert leases(fourth)


def test_the_set_aside_outlasts_its_configuration_while_leased():
    harness = ThrottleHarness(rate(100), fallback_percent=20, fallback_clients=2)
    assert leases(Holder(harness))
    harness.set(rate(100))
    harness.advance(FALLBACK_MS)
    assert harness.exhaust() == 80
    harness.advance(MINUTE)
    assert harness.exhaust() == 100


def test_fallback_does_not_bypass_a_narrower_limit():
    harness = ThrottleHarness(rate(100), fallback_percent=20, fallback_clients=2)
    harness.set(rate(1), scope="agent:a")
    assert not leases(Holder(harness, caller("a")))


@pytest.mark.parametrize(("kind", "amount"), [("api_quota", 180_000), ("query_capacity", 3_000)])
@pytest.mark.parametrize("name", ["", NAME, "{kind}"])
def test_a_plain_kind_uses_the_limit_named_after_its_provider(kind, amount, name):
    harness = ThrottleHarness(rate(10, burst=100))
    harness.submit(provider(NAME, **{kind: amount}))
    outcome = harness.submit(allocate("owner", **{kind: amount}))
    _, elsewhere = grant(harness, **{kind: amount})
    owner = caller(allocation=outcome.subject, name=name.format(kind=kind))
    assert [harness.exhaust(who) for who in (elsewhere, caller(), owner)] == [3, 70, 30]
    assert harness.free() == [0]


def test_calls_and_queries_of_one_provider_stay_apart():
    harness = ThrottleHarness(rate(10))
    queries = f"{NAME}.query_capacity"
    harness.submit(SetRateLimit(queries, "", LimitSpec((rate(50),))))
    harness.submit(provider(NAME, api_quota=10**9, query_capacity=10**9))
    outcome = harness.submit(allocate("owner", api_quota=120_000, query_capacity=20_000))
    assert [harness.exhaust(caller(name=name)) for name in (NAME, queries)] == [8, 30]
    for kind, admitted in (("api_quota", 2), ("query_capacity", 20)):
        assert harness.exhaust(caller(allocation=outcome.subject, name=kind)) == admitted


def test_a_holder_follows_its_kind_to_another_provider_and_settles_after_the_end():
    harness = ThrottleHarness(rate(10))
    _, owner = grant(harness, api_quota=300_000)
    holder = Holder(harness, replace(owner, name="api_quota"))
    assert harness.submit(holder.command(need=cost(5))).status == DONE
    harness.submit(provider(NAME, api_quota=600_000))
    harness.submit(Drain("gateway", moves=True))
    moved = harness.events(Granted)[-1]
    holder.caller = replace(holder.caller, allocation_id=moved.allocation_id)
    assert holder.request_tokens(keep=cost(5), need=cost(4)).held == cost(4)
    harness.submit(Release(moved.allocation_id, moved.token, "owner"))
    assert code_of(harness.submit(holder.command(used=cost(1)))) == "ALREADY_ENDED"
    assert harness.free() == [9]
    harness.assert_replays()


def test_others_cannot_take_a_share_with_credit_from_an_earlier_split():
    harness = ThrottleHarness(rate(10, burst=100))
    first, owner = grant(harness, api_quota__llm=180_000)
    assert harness.admits(who=owner)
    harness.submit(Release(first.subject, first.token, "owner"))
    harness.exhaust()
    _, owner = grant(harness, api_quota__llm=180_000)
    for _ in range(2):
        harness.advance(SECOND)
        admitted = [harness.exhaust(), harness.exhaust(owner)]
    assert admitted == [7, 3]


def test_a_small_grant_refills_while_its_token_is_held():
    harness = ThrottleHarness()
    holder = Holder(harness, grant(harness, api_quota__llm=60_000)[1])
    for _ in range(20):
        assert holder.request_tokens(need=cost(1)).granted
        harness.advance(200)
        holder.request_tokens(used=cost(1))
        harness.advance(800)


def test_a_late_success_lifts_a_block_that_is_the_providers_only_state():
    harness = ThrottleHarness()
    _, owner = grant(harness, api_quota__llm=600_000)
    Holder(harness, owner).request_tokens(need=cost(1))
    Holder(harness, owner).report(billing_error="no_credit")
    harness.advance(5 * MINUTE)
    assert not harness.state.throttle.providers[NAME].limits
    harness.submit(SettlePermit(NAME, "expired", feedback=Feedback(successes=1), caller=owner))
    assert harness.admits(who=owner)
    harness.assert_replays()
