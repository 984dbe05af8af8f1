"""Rates granted to allocations, and the fallback set-aside."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import CRITICAL, Drain, Release, Resize
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.throttle import FALLBACK_MS, HOLD_MS, LimitSpec, SetRateLimit
from tests.core.support.commands import allocate, code_of, node, provider
from tests.core.support.rig import Rig
from tests.core.throttle.harness import MINUTE, NAME, SECOND, Cluster, Holder, caller, cost, rate


def grant(cluster, **demand):
    cluster.submit(provider("gateway", **dict.fromkeys(demand, 10**9)))
    outcome = cluster.submit(allocate(**demand))
    assert outcome.status == GRANTED
    return outcome, caller(allocation=outcome.subject, name="")


@pytest.mark.parametrize(
    "demand", [{"api_quota": 600_000}, {"api_quota__llm": 600_000}, {"query_capacity": 10_000}]
)
def test_a_grant_is_a_rate_without_any_limit(demand):
    cluster = Cluster()
    outcome, owner = grant(cluster, **demand)
    assert cluster.exhaust(owner) == 10
    cluster.advance(500)
    assert cluster.exhaust(owner) == 5
    cluster.submit(Release(outcome.subject, outcome.token, "a"))
    assert code_of(cluster.acquire(who=owner)) == "ALREADY_ENDED"
    cluster.advance(MINUTE)
    assert cluster.state.throttle.providers == {}


@pytest.mark.parametrize("order", [1, -1])
def test_others_cannot_take_the_share_which_follows_resize_and_release(order):
    cluster = Cluster(rate(10, burst=100))
    outcome, owner = grant(cluster, api_quota__llm=180_000)

    def admitted_after(duration_ms):
        cluster.advance(duration_ms)
        callers = [owner, caller("b", priority=CRITICAL)]
        return [cluster.exhaust(who) for who in callers[::order]][::order]

    assert admitted_after(0) == [30, 70]
    assert admitted_after(SECOND) == [3, 7]
    cluster.submit(Resize(outcome.subject, outcome.token, "a", (("api_quota.llm", 600_000),)))
    assert admitted_after(SECOND) == [10, 0]
    assert cluster.why().reason == "RESERVED"
    cluster.submit(Release(outcome.subject, outcome.token, "a"))
    cluster.advance(SECOND)
    assert cluster.exhaust() == 10


def test_grants_above_the_limit_do_not_break_it():
    cluster = Cluster(rate(10))
    owners = [grant(cluster, api_quota__llm=600_000)[1] for _ in range(3)]
    assert sum(map(cluster.exhaust, owners)) == 10


def test_only_the_owner_uses_a_grant_and_must_name_one_of_several():
    cluster = Cluster()
    outcome, owner = grant(cluster, api_quota__llm=60_000, query_capacity=1_000)
    assert code_of(cluster.acquire(who=owner)) == "NO_RATE_GRANTED"
    command = Holder(cluster, caller(allocation=outcome.subject)).command(need=cost(1))
    assert code_of(cluster.submit(command, "other")) == "WRONG_OWNER"
    assert cluster.submit(command).status == DONE


def test_the_fast_path_reserves_the_same_share():
    cluster = Cluster(rate(10))
    cluster.submit(node("n", cpu=8_000))
    cluster.submit(provider("gateway", api_quota__llm=10**9))
    for _ in range(3):
        cluster.submit(allocate(cpu=1_000, api_quota__llm=120_000))
    assert cluster.exhaust() == 4
    cluster.advance(HOLD_MS)
    rig = Rig(judged=False)
    rig.audit.follow = lambda *_: None  # The reference model has no rate limits.
    for entry, events in cluster.log:
        assert rig.enter(entry.at_ms, entry.envelopes).events == events
    assert rig.together


def leases(holder):
    return holder.draw(fallback=True).fallback_until_ms > 0


def test_a_fallback_share_has_one_holder_until_returned_or_expired():
    cluster = Cluster(rate(100), fallback_percent=20, fallback_clients=2)
    assert cluster.exhaust() == 80
    first, _, third, fourth = holders = [Holder(cluster) for _ in range(4)]
    assert list(map(leases, holders)) == [True, True, False, False]
    cluster.advance(FALLBACK_MS)
    cluster.restart()
    assert not leases(third)
    first.draw(fallback=False)
    assert (leases(third), leases(fourth)) == (True, False)
    cluster.advance(HOLD_MS)
    assert leases(fourth)


def test_the_set_aside_outlasts_its_configuration_while_leased():
    cluster = Cluster(rate(100), fallback_percent=20, fallback_clients=2)
    assert leases(Holder(cluster))
    cluster.set(rate(100))
    cluster.advance(FALLBACK_MS)
    assert cluster.exhaust() == 80
    cluster.advance(MINUTE)
    assert cluster.exhaust() == 100


def test_fallback_does_not_bypass_a_narrower_limit():
    cluster = Cluster(rate(100), fallback_percent=20, fallback_clients=2)
    cluster.set(rate(1), scope="agent:a")
    assert not leases(Holder(cluster, caller("a")))


@pytest.mark.parametrize(("kind", "amount"), [("api_quota", 180_000), ("query_capacity", 3_000)])
@pytest.mark.parametrize("name", ["", NAME, "{kind}"])
def test_a_plain_kind_uses_the_limit_named_after_its_provider(kind, amount, name):
    cluster = Cluster(rate(10, burst=100))
    cluster.submit(provider(NAME, **{kind: amount}))
    outcome = cluster.submit(allocate(**{kind: amount}))
    _, elsewhere = grant(cluster, **{kind: amount})
    owner = caller(allocation=outcome.subject, name=name.format(kind=kind))
    assert [cluster.exhaust(who) for who in (elsewhere, caller(), owner)] == [3, 70, 30]
    assert cluster.free() == [0]


def test_calls_and_queries_of_one_provider_stay_apart():
    cluster = Cluster(rate(10))
    queries = f"{NAME}.query_capacity"
    cluster.submit(SetRateLimit(queries, "", LimitSpec((rate(50),))))
    cluster.submit(provider(NAME, api_quota=10**9, query_capacity=10**9))
    outcome = cluster.submit(allocate(api_quota=120_000, query_capacity=20_000))
    assert [cluster.exhaust(caller(name=name)) for name in (NAME, queries)] == [8, 30]
    for kind, admitted in (("api_quota", 2), ("query_capacity", 20)):
        assert cluster.exhaust(caller(allocation=outcome.subject, name=kind)) == admitted


def test_a_holder_follows_its_kind_to_another_provider_and_settles_after_the_end():
    cluster = Cluster(rate(10))
    _, owner = grant(cluster, api_quota=300_000)
    holder = Holder(cluster, replace(owner, name="api_quota"))
    assert cluster.submit(holder.command(need=cost(5))).status == DONE
    cluster.submit(provider(NAME, api_quota=600_000))
    cluster.submit(Drain("gateway", moves=True))
    moved = cluster.events(Granted)[-1]
    holder.caller = replace(holder.caller, allocation_id=moved.allocation_id)
    assert holder.draw(keep=cost(5), need=cost(4)).held == cost(4)
    cluster.submit(Release(moved.allocation_id, moved.token, "a"))
    assert code_of(cluster.submit(holder.command(used=cost(1)))) == "ALREADY_ENDED"
    assert cluster.free() == [9]
    cluster.assert_replays()


def test_others_cannot_take_a_share_with_credit_from_an_earlier_split():
    cluster = Cluster(rate(10, burst=100))
    first, owner = grant(cluster, api_quota__llm=180_000)
    assert cluster.admits(who=owner)
    cluster.submit(Release(first.subject, first.token, "a"))
    cluster.exhaust()
    _, owner = grant(cluster, api_quota__llm=180_000)
    for _ in range(2):
        cluster.advance(SECOND)
        admitted = [cluster.exhaust(), cluster.exhaust(owner)]
    assert admitted == [7, 3]


def test_a_small_grant_refills_while_its_token_is_held():
    cluster = Cluster()
    holder = Holder(cluster, grant(cluster, api_quota__llm=60_000)[1])
    for _ in range(20):
        assert holder.draw(need=cost(1)).granted
        cluster.advance(200)
        holder.draw(used=cost(1))
        cluster.advance(800)
