"""The warnings, errors and listings that a new user meets first."""

import asyncio
import pickle

import pytest

from raftalloc import InvalidRequest, Rejected, ResourceManager, SyncResourceManager
from raftalloc.client.handles import long_waits
from tests.manager.fleet import until_pending


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("n", {"browser": 1, "disk": 500})
        yield opened


@pytest.mark.parametrize("has_quota", [False, True])
def test_long_wait_logs_its_position_reason_and_holder(
    run, embedded, monkeypatch, caplog, has_quota
):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n", {"browser": 1 + has_quota})
            if has_quota:
                await manager.set_quota("cell", {"browser": 1})
            await manager.acquire(browser=1, agent_id="cell")
            waiting = asyncio.ensure_future(manager.acquire(browser=1, agent_id="cell", wait=True))
            while "is waiting" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            (pending,) = await manager.list_queue()
            waiting.cancel()
            await asyncio.wait([waiting])
            return pending

    monkeypatch.setattr(long_waits, "REPORT_DELAY_S", 0)
    pending = run(scenario())
    assert (pending.position, pending.resources) == (1, {"browser": 1})
    assert f"request {pending.request_id} is waiting (position 1)" in caplog.text
    assert "holders of browser include cell (1) in this process" in caplog.text


def test_long_wait_for_a_model_names_the_holders_of_gpus(manager, monkeypatch, caplog):
    monkeypatch.setattr(long_waits, "REPORT_DELAY_S", 0)
    manager.register_node("g", {"cpu": 4}, devices=["T4", "L4"])
    manager.acquire(gpu=1, gpu_models=["T4"], agent_id="trainer")

    async def scenario():
        waiting = asyncio.ensure_future(
            manager.asynchronous.acquire(cpu=1, gpu=1, gpu_models=["T4"], agent_id="b", wait=True)
        )
        while "is waiting" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        waiting.cancel()
        await asyncio.wait([waiting])

    asyncio.run(scenario())
    assert "holders of gpu include trainer" in caplog.text


@pytest.mark.parametrize("quota_first", [False, True])
def test_limit_on_a_kind_covers_a_subtype(manager, quota_first):
    steps = [
        lambda: manager.register_node("fast", {"disk.ssd": 5000}),
        lambda: manager.set_quota("gap", {"disk": 100}),
    ]
    for step in reversed(steps) if quota_first else steps:
        step()
    with pytest.raises(Rejected, match="quota gap"):
        manager.acquire({"disk.ssd": 900}, agent_id="gap_1")
    with manager.acquire({"disk.ssd": 60}, agent_id="gap_1"):
        assert manager.get_quota_usage("gap")["disk"].used == 60


def test_rate_limit_for_a_pattern_warns(manager, caplog):
    manager.set_rate_limit("web", requests="1/min", agent_id="*")
    assert "is not a pattern" in caplog.text


def test_blocking_handle_lists_its_properties(manager):
    assert {"id", "node_id", "gpus", "release"} <= {*dir(manager.acquire(browser=1, agent_id="a"))}


@pytest.mark.parametrize("acquires", [False, True])
def test_with_on_the_asynchronous_manager_names_the_alternatives(acquires):
    manager = ResourceManager()
    target = manager.acquire(cpu=1, agent_id="a") if acquires else manager
    with pytest.raises(TypeError, match="`async with`, or SyncResourceManager"), target:
        pass


def test_nodes_are_listed_and_cordoned(manager):
    manager.acquire(disk=1, agent_id="a")
    manager.cordon("n")
    (node,) = manager.list_nodes()
    assert (node.state, node.capacity["disk"], node.used["disk"]) == ("cordoned", 500, 1)
    manager.uncordon("n")
    assert manager.list_nodes()[0].state == "ready"


def test_quota_is_deleted(manager):
    manager.set_quota("gone", {"disk": 1})
    manager.delete_quota("gone")
    with pytest.raises(Rejected):
        manager.get_quota_usage("gone")


def test_limiter_of_an_embedded_replica_cannot_be_pickled(manager):
    with pytest.raises(InvalidRequest, match="embedded replica"):
        pickle.dumps(manager.rate_limiter("web"))


@pytest.mark.cluster
def test_pickled_limiter_reconnects(cluster):
    with SyncResourceManager(endpoints=cluster.endpoints, tls=cluster.tls) as manager:
        manager.set_rate_limit("pickled", requests="1/day", agent_id="a")
        limiter = manager.rate_limiter("pickled", agent_id="a")
        copy = pickle.loads(pickle.dumps(limiter))
        with pickle.loads(pickle.dumps(manager.asynchronous)).sync, copy.acquire():
            pass
        assert limiter.try_acquire() is None
        manager.delete_rate_limit("pickled", agent_id="a")


@pytest.mark.parametrize("limit", ["node", "quota", "provider"])
def test_nested_requests_name_a_deadlock_once_all_holders_wait(
    run, embedded, monkeypatch, caplog, limit
):
    kind = "db_connections" if limit == "provider" else "cpu"

    async def scenario():
        async with embedded() as manager:
            await manager.register_node(
                "n", {kind: 8 if limit == "quota" else 3}, provider=limit == "provider"
            )
            if limit == "quota":
                await manager.set_quota("research", {kind: 3})
                await manager.acquire({kind: 1}, agent_id="bystander")

            def acquire(number):
                return manager.acquire({kind: 1}, agent_id=f"research_{number}", wait=True)

            async with acquire(1), acquire(2), acquire(2):
                inner = [asyncio.ensure_future(acquire(1))]
                await until_pending(manager, "research_1")
                (first,) = await manager.list_queue()
                assert not (await manager.explain(first.request_id)).possible_deadlock
                inner.append(asyncio.ensure_future(acquire(2)))
                while "research_2: possible deadlock" not in caplog.text:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                assert (
                    "both parts at once"
                    in (await manager.explain(first.request_id)).possible_deadlock
                )
                for task in inner:
                    task.cancel()
                await asyncio.wait(inner)

    monkeypatch.setattr(long_waits, "REPORT_DELAY_S", 0)
    run(scenario())
