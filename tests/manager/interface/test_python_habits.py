"""Unlimited waits, the `requires` decorator, and copies of a manager for worker processes."""

import asyncio
import inspect
import math
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftalloc import InvalidRequest, Rejected, ResourceManager, SyncResourceManager, TlsFiles
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.manager.acquire_options import build_message
from tests.manager.fleet import until_pending
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def manager(embedded):
    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 4})
        yield manager


@pytest.mark.parametrize("wait", [True, math.inf, "forever", "Inf"])
def test_unlimited_wait_is_the_longest_one(wait):
    message = build_message({"cpu": 1}, {"agent_id": "a", "wait": wait})
    assert message.wait_ms == DURATION_MS_MAX


def test_unlimited_wait_ends_with_the_grant(manager):
    holder = manager.acquire(cpu=4, agent_id="holder")
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(manager.acquire, cpu=1, agent_id="waiter", wait=True)
        manager.run(until_pending(manager.asynchronous, "waiter"))
        holder.release()
        assert waiter.result(WAIT_TIMEOUT_S).success


def test_timeout_is_answered_with_wait(manager):
    with pytest.raises(InvalidRequest, match="use wait"):
        manager.acquire(cpu=1, agent_id="a", timeout=5)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_decorator_acquires_for_each_call(embedded, manager, is_blocking):
    owner = embedded().sync if is_blocking else embedded()
    requires = owner.requires(cpu=3, agent_id="a")

    @requires
    def plain(fail=False):
        if fail:
            raise KeyError
        return manager.allocations_of("a", keep_alive=False)[0].id

    @requires
    async def coroutine():
        return manager.get_utilization_metrics().cpu.used

    assert manager.allocations_of("a") == []
    assert plain() < plain()
    assert inspect.iscoroutinefunction(coroutine)
    assert asyncio.run(coroutine()) == 3
    with pytest.raises(KeyError):
        plain(fail=True)
    assert manager.allocations_of("a") == []
    with manager.acquire(cpu=2, agent_id="other"), pytest.raises(Rejected):
        plain()
    owner.close() if is_blocking else asyncio.run(owner.close())


def test_decorator_refuses_functions_that_would_hold_nothing(manager):
    requires = manager.requires(cpu=1, agent_id="a")
    with pytest.raises(InvalidRequest, match="generator"):
        requires(lambda: (yield))
    with pytest.raises(InvalidRequest, match="returns a coroutine"):
        requires(lambda: asyncio.sleep(0))()
    with pytest.raises(InvalidRequest, match="idempotency_key"):
        manager.requires(cpu=1, agent_id="a", idempotency_key="k")


def test_acquire_as_a_decorator_names_requires_and_holds_nothing(manager):
    for each in (manager, manager.asynchronous):
        with pytest.raises(TypeError, match="requires"):
            each.acquire(cpu=1, agent_id="a")(print)
    assert manager.allocations_of("a") == []


@pytest.mark.parametrize("manager_type", [ResourceManager, SyncResourceManager])
def test_copy_does_not_depend_on_the_workers_surroundings(manager_type, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", "127.0.0.1:1")
    monkeypatch.setenv("RAFTALLOC_TOKEN", "secret")
    data = pickle.dumps(manager_type(tls="certs", timeout=3))
    monkeypatch.undo()
    copy = pickle.loads(data)
    assert type(copy) is manager_type
    inner = getattr(copy, "asynchronous", copy)
    assert inner._target.endpoints == ("127.0.0.1:1",)
    assert inner._target.tls == TlsFiles.of_client(tmp_path / "certs")
    assert inner._target.token == "secret"
    assert inner._timeout == 3


def test_worker_reuses_its_copy_until_it_is_closed():
    data = pickle.dumps(SyncResourceManager(endpoints=["127.0.0.1:1"]))
    first = pickle.loads(data)
    assert pickle.loads(data) is first
    first.close()
    assert pickle.loads(data) is not first


def test_embedded_manager_cannot_be_pickled(embedded, manager):
    for each in (manager, embedded()):
        with pytest.raises(InvalidRequest, match="raftalloc up"):
            pickle.dumps(each)
