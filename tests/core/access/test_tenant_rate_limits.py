"""A rate limit on an agent ID applies to each tenant separately."""

import pytest

from raftalloc.core.model.cluster.access import Bind
from raftalloc.core.model.commands import HIGH, Origin
from raftalloc.core.model.records import DONE
from raftalloc.core.model.throttling import throttle
from raftalloc.core.query.throttle import explain, limit_statuses
from tests.core.support.commands import quota
from tests.core.support.harness import Harness

HOUR, SCOPE, ONE = 3_600_000, "agent:worker_1", (("requests", 1),)


def limit(amount, dimension="requests"):
    rate = throttle.Rate(dimension, amount, HOUR, amount)
    return throttle.SetRateLimit("llm", SCOPE, throttle.LimitSpec((rate,)))


def two_tenants(*setup, **options):
    bindings = (Bind(name, "agent", name, "", HIGH) for name in ("risk", "trading"))
    quotas = quota("risk"), quota("trading"), quota("etl", "risk")
    return Harness(*quotas, *bindings, *setup, **options)


def caller(agent_type):
    return throttle.Caller("llm", "worker_1", agent_type, HIGH)


def admitted(harness, principal, agent_type="", calls=5):
    ids = (f"{harness.state.index}.{number}" for number in range(calls))
    permits = [throttle.AcquirePermit(caller(agent_type or principal), each, ONE) for each in ids]
    outcomes = harness.apply(harness.now_ms, permits, Origin(principal)).outcomes
    return sum(each.status == DONE for each in outcomes)


@pytest.mark.parametrize("dimension", ["requests", throttle.SLOTS])
def test_each_tenant_gets_the_limit_once(dimension):
    harness = two_tenants(limit(3, dimension))
    assert [admitted(harness, each) for each in ("risk", "trading", "local")] == [3, 3, 3]
    assert admitted(harness, "risk", "etl") == admitted(harness, "other") == 0


def test_tenants_share_the_limit_under_rules_2():
    harness = two_tenants(limit(3), rules=2)
    assert [admitted(harness, each) for each in ("risk", "trading")] == [3, 0]


def test_change_reaches_each_tenant_without_adding_tokens():
    harness = two_tenants(limit(3))
    admitted(harness, "risk")
    harness.submit(throttle.DeleteRateLimit("llm", SCOPE), limit(4))
    assert admitted(harness, "risk") == 0
    harness.advance(HOUR // 2)
    assert admitted(harness, "risk") == 2


def test_idle_copy_is_removed():
    harness = two_tenants(limit(3))
    admitted(harness, "risk")
    harness.advance(2 * HOUR)
    assert list(harness.state.throttle.providers["llm"].limits) == [SCOPE]


def test_status_shows_the_busiest_tenant_and_explain_the_callers_own():
    harness = two_tenants(limit(3))
    admitted(harness, "risk", calls=2)
    state, now_ms = harness.state, harness.now_ms

    def levels(statuses):
        return [(each.limit.scope, each.limit.buckets[0].tokens) for each in statuses]

    assert levels(limit_statuses(state, "llm", now_ms)) == [(SCOPE, 1)]
    for name, left in (("risk", 1), ("trading", 3), ("local", 3)):
        assert levels(explain(state, caller(name), ONE, name, now_ms).limits) == [(SCOPE, left)]


@pytest.mark.parametrize("tenant", ["", "a", "a,", "a, agent:b", ",, ", "tenant:"])
def test_scope_of_a_copy_is_unambiguous(tenant):
    scope = "agent:x, agent:y,,"
    assert throttle.configured_scope(throttle.tenant_scope(tenant, scope)) == scope
