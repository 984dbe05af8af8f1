"""Shared pools: definitions, placement policy, providers and utilization."""

import pytest

from raftalloc.core.decide import pools as decide_pools
from raftalloc.core.model import commands, events
from raftalloc.core.model.pools import DeletePool, PoolSet, SetPool
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query import pools as pool_views
from tests.core.support.commands import allocate, code_of, node, provider, reserve
from tests.core.support.pool_cluster import PoolCluster, elastic, member, on, pool, waiting
from tests.core.support.timed_cluster import HOUR


def test_a_label_without_a_definition_is_a_pool():
    cluster = PoolCluster(node("n1", cpu=4000), member("n2", "gpu", cpu=8000))
    cluster.run(allocate(cpu=1000, terms=on("gpu")))
    view = cluster.view("gpu")
    assert cluster.placed() == ["n2"]
    assert (view.definition.version, view.node_ids, view.size) == (0, ("n2",), None)
    assert [(each.kind, each.used, each.capacity) for each in view.kinds] == [("cpu", 1000, 8000)]


def test_the_policy_of_a_pool_places_the_requests_that_name_it():
    cluster = PoolCluster(member("small", "p", cpu=4000), member("large", "p", cpu=8000))
    cluster.run(pool("p", policy=commands.WORST_FIT))
    cluster.run(allocate(cpu=1000, terms=on("p")), allocate(cpu=1000))
    cluster.run(pool("p"), allocate(cpu=1000, terms=on("p")))
    assert cluster.placed() == ["large", "small", "small"]


def test_a_request_uses_the_providers_of_its_pool_for_the_kinds_that_they_have():
    cluster = PoolCluster(
        pool("p"),
        provider("common", api_quota=100, db_connections=10),
        member("own", "p", provider=True, db_connections=2),
    )
    request = allocate(api_quota=1, db_connections=2, terms=on("p"))
    assert code_of(cluster.run(request, request)) == "NO_CAPACITY"
    assert cluster.values(events.Granted, "suppliers") == [("common", "own")]


def test_a_waiting_request_starts_when_its_pool_loses_its_last_provider():
    cluster = PoolCluster(
        pool("p"),
        provider("common", db_connections=100),
        member("own", "p", provider=True, db_connections=1),
    )
    cluster.run(waiting(db_connections=1, count=2, terms=on("p")))
    cluster.run(provider("own", db_connections=1))
    assert cluster.values(events.Granted, "suppliers") == [("own",), ("common",)]


def test_a_claim_on_a_provider_is_dropped_when_the_pool_gets_one_of_its_own():
    settings = commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0)
    cluster = PoolCluster(
        settings, pool("p"), provider("common", db_connections=2), allocate(db_connections=2)
    )
    cluster.run(waiting("b", db_connections=2, priority=commands.HIGH, terms=on("p")))
    cluster.wait(1000)
    (victim,) = cluster.values(events.Preempting, "allocation_id")
    cluster.run(member("own", "p", provider=True, db_connections=1))
    assert cluster.values(events.Spared, "allocation_id") == [victim]


def test_versions_guard_creation_and_updates():
    cluster = PoolCluster(SetPool("p"))
    version = cluster.view("p").definition.version
    assert code_of(cluster.run(SetPool("p"))) == "POOL_EXISTS"
    assert code_of(cluster.run(SetPool("other", version))) == "UNKNOWN_POOL"
    assert cluster.run(SetPool("p", version)).status == DONE  # Unchanged, so not recorded.
    assert cluster.run(SetPool("p", version, commands.SPREAD)).status == DONE
    assert code_of(cluster.run(SetPool("p", version, commands.BALANCED))) == "POOL_CHANGED"
    assert cluster.values(PoolSet, "policy") == [0, commands.SPREAD]


def test_the_number_of_pools_is_limited(monkeypatch):
    monkeypatch.setattr(decide_pools, "POOLS_MAX", 1)
    cluster = PoolCluster(pool("p"))
    assert code_of(cluster.run(pool("q"))) == "LIMIT_REACHED"
    assert cluster.run(pool("p", "audit")).status == DONE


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
    cluster = PoolCluster(elastic("p"), use)
    assert code_of(cluster.run(DeletePool("p"))) == "POOL_IN_USE"
    assert cluster.view("p").definition.max_nodes == 4


def test_a_deleted_pool_is_forgotten():
    cluster = PoolCluster(pool("p", "audit"), DeletePool("p"))
    assert pool_views.pools(cluster.state) == []
    assert code_of(cluster.run(DeletePool("p"))) == "UNKNOWN_POOL"
    assert cluster.run(member("n1", "p", cpu=1000), allocate(cpu=1000)).status == GRANTED
