"""A copy of a manager may change the set-up of a cluster only if its original may."""

import copy
import multiprocessing
import pickle
from concurrent.futures import ProcessPoolExecutor

import pytest

from raftalloc import ConfigError, ResourceManager, SyncResourceManager
from raftalloc.api.v1 import fleet_pb2
from raftalloc.config import discovery
from raftalloc.manager.backend import find_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
KIND = "copied_lock"


@pytest.fixture
def named(cluster):
    with SyncResourceManager(endpoints=cluster.endpoints, tls=cluster.tls) as manager:
        manager.register_node("copies", {KIND: 1}, provider=True)
        yield manager
        manager.run(manager.client.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="copies")))


@pytest.fixture
def found(cluster, named, tmp_path, monkeypatch):
    """A manager that finds the cluster only because the user started it in another directory."""
    find = discovery.find_cluster
    source = discovery.Source("running", str(tmp_path / "elsewhere/raftalloc-data"))

    def find_elsewhere(config_path=None, endpoints=None):
        result = find(config_path, endpoints or cluster.endpoints)
        return result if endpoints else copy.replace(result, source=source)

    monkeypatch.setattr(discovery, "find_cluster", find_elsewhere)
    with SyncResourceManager(tls=cluster.tls) as manager:
        yield manager


def acquire_and_register(manager):
    """Return whether the manager may register a node."""
    with manager:
        manager.acquire({KIND: 1}).release()
        try:
            manager.register_node("copies", {KIND: 100}, provider=True)
        except ConfigError:
            return False
        return True


@pytest.mark.parametrize(
    "duplicate", [copy.copy, copy.deepcopy, lambda each: pickle.loads(pickle.dumps(each))]
)
def test_copy_is_guarded_like_its_original(found, named, duplicate):
    guarded, free = duplicate(found), duplicate(named)
    assert not acquire_and_register(guarded)
    assert acquire_and_register(free)


def test_copy_of_a_copy_is_guarded_in_a_worker(found):
    context = multiprocessing.get_context("spawn")
    with copy.copy(found) as copied, ProcessPoolExecutor(1, context) as pool:
        assert not pool.submit(acquire_and_register, copied).result()


def test_copy_of_an_unopened_async_manager_is_guarded(run, cluster, found):
    async def scenario():
        async with copy.copy(ResourceManager(tls=cluster.tls)) as manager:
            await manager.register_node("copies", {KIND: 100}, provider=True)

    with pytest.raises(ConfigError, match="did not name"):
        run(scenario())


def test_target_with_which_a_forked_child_reconnects_is_guarded(found):
    target = found.asynchronous._connection.cluster
    assert find_cluster(target).found_in == target.found_in != ""
