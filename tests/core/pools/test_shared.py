"""Shared pools: definitions, placement policy, providers and utilization."""

import pytest

from raftalloc.core.decide.pools import definitions as decide_pools
from raftalloc.core.model import commands, events
from raftalloc.core.model.fleet.pools import DeletePool, PoolSet, SetPool
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query import pools as pool_views
from tests.core.pools.harness import PoolHarness, elastic, member, on, pool, waiting
from tests.core.support.commands import allocate, code_of, node, provider, reserve
from tests.core.support.harness import HOUR


def test_a_label_without_a_definition_is_a_pool():
    harness = PoolHarness(node("n1", cpu=4000), member("n2", "gpu", cpu=8000))
    harness.submit(allocate(cpu=1000, terms=on("gpu")))
    view = harness.view("gpu")
    assert harness.placed() == ["n2"]
    assert (view.definition.version, view.node_ids, view.size) == (0, ("n2",), None)
    assert [(each.kind, each.used, each.capacity) for each in view.kinds] == [("cpu", 1000, 8000)]


def test_the_policy_of_a_pool_places_the_requests_that_name_it():
    harness = PoolHarness(member("small", "p", cpu=4000), member("large", "p", cpu=8000))
    harness.submit(pool("p", policy=commands.WORST_FIT))
    harness.submit(allocate(cpu=1000, terms=on("p")), allocate(cpu=1000))
    harness.submit(pool("p"), allocate(cpu=1000, terms=on("p")))
    assert harness.placed() == ["large", "small", "small"]


def test_a_request_uses_the_providers_of_its_pool_for_the_kinds_that_they_have():
    harness = PoolHarness(
        pool("p"),
        provider("common", api_quota=100, db_connections=10),
        member("own", "p", provider=True, db_connections=2),
    )
    request = allocate(api_quota=1, db_connections=2, terms=on("p"))
    assert code_of(harness.submit(request, request)) == "NO_CAPACITY"
    assert harness.values(events.Granted, "suppliers") == [("common", "own")]


def test_a_waiting_request_starts_when_its_pool_loses_its_last_provider():
    harness = PoolHarness(
        pool("p"),
        provider("common", db_connections=100),
        member("own", "p", provider=True, db_connections=1),
    )
    harness.submit(waiting(db_connections=1, count=2, terms=on("p")))
    harness.submit(provider("own", db_connections=1))
    assert harness.values(events.Granted, "suppliers") == [("own",), ("common",)]


def test_a_claim_on_a_provider_is_dropped_when_the_pool_gets_one_of_its_own():
    settings = commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0)
    harness = PoolHarness(
        settings, pool("p"), provider("common", db_connections=2), allocate(db_connections=2)
    )
    harness.submit(waiting("b", db_connections=2, priority=commands.HIGH, terms=on("p")))
    harness.advance(1000)
    (victim,) = harness.values(events.Preempting, "allocation_id")
    harness.submit(member("own", "p", provider=True, db_connections=1))
    assert harness.values(events.Spared, "allocation_id") == [victim]


def test_versions_guard_creation_and_updates():
    harness = PoolHarness(SetPool("p"))
    version = harness.view("p").definition.version
    assert code_of(harness.submit(SetPool("p"))) == "POOL_EXISTS"
    assert code_of(harness.submit(SetPool("other", version))) == "UNKNOWN_POOL"
    assert harness.submit(SetPool("p", version)).status == DONE  # Unchanged, so not recorded.
    assert harness.submit(SetPool("p", version, commands.SPREAD)).status == DONE
    assert code_of(harness.submit(SetPool("p", version, commands.BALANCED))) == "POOL_CHANGED"
    assert harness.values(PoolSet, "policy") == [0, commands.SPREAD]


def test_the_number_of_pools_is_limited(monkeypatch):
    monkeypatch.setattr(decide_pools, "POOLS_MAX", 1)
    harness = PoolHarness(pool("p"))
    assert code_of(harness.submit(pool("q"))) == "LIMIT_REACHED"
    assert harness.submit(pool("p", "audit")).status == DONE


@pytest.mark.parametrize(
    "use",
    [
        member("n1", "p", cpu=1000),
        member("db", "p", provider=True, db_connections=1),
        waiting(cpu=1000, terms=on("p")),
        reserve(cpu=1000, pool="p", start_ms=HOUR, duration_ms=HOUR),
    ],
    ids=["node", "provider", "request", "reservation"],
)
def test_a_pool_in_use_cannot_be_deleted(use):
    harness = PoolHarness(elastic("p"), use)
    assert code_of(harness.submit(DeletePool("p"))) == "POOL_IN_USE"
    assert harness.view("p").definition.max_nodes == 4


def test_a_deleted_pool_is_forgotten():
    harness = PoolHarness(pool("p", "audit"), DeletePool("p"))
    assert pool_views.pools(harness.state) == []
    assert code_of(harness.submit(DeletePool("p"))) == "UNKNOWN_POOL"
    assert harness.submit(member("n1", "p", cpu=1000), allocate(cpu=1000)).status == GRANTED
