"""Allocated rates that serve a caller who names no allocation."""

import pytest

from raftalloc.core.model.commands import Origin, Release, Resize
from raftalloc.core.model.rules import RULES_11
from raftalloc.core.model.throttling.throttle import DeleteRateLimit
from raftalloc.core.throttle.callers import HELD_RATES_MAX
from raftalloc.core.throttle.sleepers import sleep_ms
from raftalloc.core.throttle.token_requests import throttled_by
from tests.client.throttle.harness import NAME as CLIENT_NAME
from tests.client.throttle.harness import Cluster
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import MINUTE, SECOND, Harness
from tests.core.throttle.harness import Holder, ThrottleHarness, caller, cost, rate


def hold(harness, per_second):
    harness.submit(provider("gateway", api_quota__llm=10**9))
    return harness.submit(allocate("a", api_quota__llm=per_second * 60_000))


def test_holder_gets_its_rate_and_the_rest_but_not_anothers():
    harness = ThrottleHarness(rate(10))
    held = hold(harness, 3)
    harness.submit(allocate("b", api_quota__llm=120_000))
    assert harness.exhaust(caller("a")) == 8
    call = Holder(harness, caller("b")).command(need=cost(1))
    harness.submit(call, origin=Origin("other"))
    assert harness.state.throttle.providers["llm"].holders[call.holder].reason == "RESERVED"
    assert harness.exhaust(caller("b")) == 2
    harness.advance(SECOND)
    assert harness.exhaust(caller(allocation=held.subject)) == 3
    assert harness.exhaust(caller("a")) == 5, "both kinds of limiter share the allocation's bucket"
    harness.assert_replays()


def test_holder_follows_a_resize_and_a_restart():
    harness = ThrottleHarness(rate(10))
    held = hold(harness, 3)
    assert harness.exhaust(caller("b")) == 7
    harness.submit(Resize(held.subject, held.token, "a", (("api_quota.llm", 600_000),)))
    harness.advance(SECOND)
    harness.restart()
    assert [harness.exhaust(caller(name)) for name in "ba"] == [0, 10]
    harness.submit(Release(held.subject, held.token, "a"))
    assert not harness.state.throttle.rate_holders.by_owner


def test_every_one_of_many_allocations_is_used_in_turn():
    count = 2 * HELD_RATES_MAX
    harness = ThrottleHarness(rate(count, MINUTE))
    harness.submit(provider("gateway", api_quota__llm=10**9))
    harness.submit(*[allocate("a", api_quota__llm=1_000)] * count)
    first = harness.exhaust()
    harness.submit(provider("gateway", api_quota__llm=10**9))
    harness.advance(SECOND)
    assert first + harness.exhaust() == count


def test_sleeper_is_woken_by_its_grant():
    harness = ThrottleHarness(rate(10, MINUTE))
    harness.submit(provider("gateway", api_quota__llm=10**9))
    harness.submit(allocate("b", api_quota__llm=1_000))
    harness.exhaust()
    record = Holder(harness, caller("a")).request_tokens(need=cost(1), wait=True, sleep=True)
    assert sleep_ms(harness.state, record, harness.now_ms) > 0
    harness.submit(allocate("a", api_quota__llm=1_000))
    assert sleep_ms(harness.state, record, harness.now_ms) == 0


def test_previous_rules_keep_a_holder_from_its_rate():
    harness = ThrottleHarness(rate(10), rules=RULES_11)
    hold(harness, 10)
    assert throttled_by(harness.acquire()).reason == "RESERVED"


@pytest.mark.parametrize("held", [1, 50, 100])
def test_busy_holder_gets_the_whole_limit(held):
    cluster = Cluster(requests="100/s")
    kind = f"api_quota__{CLIENT_NAME}"
    cluster.apply(provider("gateway", **{kind: 6_000_000}))
    cluster.apply(allocate("agent_0", **{kind: held * 60_000}))
    cluster.client().loop()
    cluster.run(30)
    assert cluster.admitted(10) >= 0.9 * 2_000
    cluster.assert_bound(100, 100)


def test_single_holder_gets_the_whole_capacity():
    cluster = Cluster(requests="1/s")
    cluster.apply(DeleteRateLimit(CLIENT_NAME))
    whole = {f"api_quota__{CLIENT_NAME}": 600_000}
    cluster.apply(provider("gateway", **whole))
    granted = cluster.apply(allocate("agent_0", **whole))
    cluster.client(allocation_id=granted.subject).loop()
    cluster.run(30)
    assert cluster.admitted(10) >= 0.95 * 200


@pytest.mark.slow
def test_the_fast_path_keeps_the_index_of_holders():
    harness = ThrottleHarness(rate(10))
    harness.submit(node("n", cpu=8_000))
    hold(harness, 4)
    assert harness.exhaust(caller("b")) == 6
    for _ in range(2):
        held = harness.submit(allocate("b", cpu=1_000, api_quota__llm=120_000))
        assert harness.admits(who=caller("b"))
        harness.submit(Release(held.subject, held.token, "b"))
    replayed = Harness()
    for entry, events in harness.history[1:]:
        assert replayed.apply(entry.at_ms, entry.envelopes).events == events
    assert replayed.replicas.batched
