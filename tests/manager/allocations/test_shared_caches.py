"""A provider offers a subtype of `cache`."""

import time

import pytest

from raftalloc import Rejected, SyncResourceManager
from tests.core.support.commands import node, provider
from tests.core.support.harness import Harness

REDIS = {"cache.redis": 4096}


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path / "data") as opened:
        yield opened


@pytest.mark.parametrize("quota_first", [False, True])
def test_shared_cache_is_part_of_one_request(manager, quota_first):
    manager.register_node("n", {"cpu": 2})
    if not quota_first:
        manager.register_node("redis", REDIS, provider=True)
    manager.set_quota("a", {"cache.redis": 150})
    manager.register_node("redis", REDIS, provider=True)
    allocation = manager.acquire({"cpu": 1, "cache.redis": 100}, agent_id="a")
    assert allocation.suppliers == {"cpu": "n", "cache.redis": "redis"}
    with pytest.raises(Rejected) as caught:
        manager.acquire({"cache.redis": 100}, agent_id="a", local=True)
    assert caught.value.code == "QUOTA_EXCEEDED"


@pytest.mark.parametrize("first_is_provider", [False, True])
def test_first_registration_decides_the_scope(manager, first_is_provider):
    manager.register_node("first", REDIS, provider=first_is_provider)
    with pytest.raises(Rejected, match="cannot be on both"):
        manager.register_node("second", REDIS, provider=not first_is_provider)


def test_set_up_file_declares_a_shared_cache(tmp_path):
    path = tmp_path / "set-up.yaml"
    path.write_text(
        "providers: {redis: {cache.redis: 4Gi}}\nlimits: {agent_types: {a: {cache.redis: 9}}}"
    )
    with SyncResourceManager(config_path=path) as manager:
        assert manager.acquire({"cache.redis": 9}, agent_id="a").suppliers == {
            "cache.redis": "redis"
        }


def test_rules_4_keep_caches_on_nodes():
    harness = Harness(rules=4)
    assert harness.submit(provider("redis", **REDIS)).rejection.code == "WRONG_SCOPE"
    assert harness.submit(node("n", **REDIS)).rejection is None


@pytest.mark.parametrize("is_shared", [False, True])
def test_max_billing_always_charges_a_shared_cache(manager, is_shared):
    manager.register_node("n", {"cpu": 2, **({} if is_shared else REDIS)})
    manager.register_node("redis", REDIS if is_shared else {"api_quota": 1}, provider=True)
    with manager.acquire({"cpu": 1, "cache.redis": 1}, agent_id="a"):
        time.sleep(0.01)

    def cost(rates):
        costs = manager.usage_report("agent", rates=rates, billing="max").costs
        return sum(amount for (agent_id, _), amount in costs.items() if agent_id == "a")

    added = cost({"cpu": 10**6, "cache.redis": 10**5}) - cost({"cpu": 10**6})
    assert bool(added) == is_shared
