"""A long wait for a permit logs its cause, and fails only if it cannot end."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftalloc import CallOutcome, RateLimited, SyncResourceManager
from raftalloc.client.rpc import wait_log
from tools.support.waiting import WAIT_TIMEOUT_S, until

POD = {"agent_type": "acme", "agent_id": "crawler-7d9f8b6c5-x2k4q"}
OTHER_POD = POD | {"agent_id": "crawler-7d9f8b6c5-m8z7w"}
BLOCKED = "blocks an event loop"


@pytest.fixture
def manager(tmp_path, monkeypatch):
    monkeypatch.setattr(wait_log, "REPORT_DELAY_S", 0.05)
    with SyncResourceManager(data_dir=tmp_path, timeout=WAIT_TIMEOUT_S) as opened:
        opened.set_quota("acme", {})
        opened.set_rate_limit("llm", concurrency=1)
        yield opened


def call(manager, timeout=WAIT_TIMEOUT_S, **amounts):
    return manager.rate_limiter("llm", **POD).acquire(timeout=timeout, **amounts)


def call_async(manager, caller=POD, **options):
    return manager.asynchronous.rate_limiter("llm", **caller).acquire(**options)


def wait_until_logged(manager, caplog, text):
    """Keep 1,000 calls waiting until one logs `text`. A call before them fetches the cause."""

    async def scenario():
        with pytest.raises(RateLimited):
            await call_async(manager, timeout=0)
        waiting = asyncio.gather(
            *(call_async(manager) for _ in range(1000)), return_exceptions=True
        )
        await until(lambda: text in caplog.text)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)

    asyncio.run(scenario())


@pytest.mark.parametrize(("holder", "model"), [(POD, ""), (OTHER_POD, "mini")])
def test_blocking_call_fails_if_its_loop_holds_the_slot(manager, caplog, holder, model):
    async def scenario():
        async with call_async(manager, holder, model=model):
            with pytest.raises(RateLimited, match="deadlock") as caught:
                call(manager)
        call(manager).settle()
        return caught.value

    assert "ainvoke" in asyncio.run(scenario()).remedy
    assert BLOCKED in caplog.text


def test_blocking_call_fails_if_a_waiter_of_its_loop_gets_the_slot(manager):
    async def scenario():
        permit = call(manager)
        ahead = asyncio.create_task(call_async(manager))
        await asyncio.sleep(0)
        threading.Timer(0.2, permit.settle).start()
        with pytest.raises(RateLimited, match="deadlock"):
            call(manager)
        (await ahead).settle()

    asyncio.run(scenario())


@pytest.mark.parametrize("is_per_agent", [False, True])
def test_blocking_call_waits_for_a_slot_that_a_thread_frees(manager, is_per_agent):
    manager.set_rate_limit("llm", concurrency=2)
    if is_per_agent:
        manager.set_rate_limit("llm", quota="acme", each_agent=True, concurrency=1)

    async def scenario():
        async with call_async(manager, OTHER_POD):
            permit = await call_async(manager)
            threading.Timer(0.3, permit.settle).start()
            with call(manager):
                assert permit.settled

    asyncio.run(scenario())


def test_blocking_call_behind_a_held_budget_names_the_loop(manager, caplog):
    manager.delete_rate_limit("llm")
    manager.set_rate_limit("llm", requests="100/s")
    manager.set_quota("acme", {}, budgets={"tokens": "1000/day"})

    async def scenario():
        async with call_async(manager, tokens=600):
            with pytest.raises(RateLimited, match="held for other calls"):
                call(manager, timeout=1, tokens=600)

    asyncio.run(scenario())
    assert BLOCKED in caplog.text


def test_fan_out_logs_a_few_lines(manager, caplog):
    with call(manager):
        wait_until_logged(manager, caplog, "maximum of calls in flight")
    assert caplog.text.count("is waiting for a permit") <= wait_log.REPORTS_PER_MINUTE
    assert BLOCKED not in caplog.text


def test_pause_names_the_pool_timeout(manager, caplog):
    call(manager).settle(outcome=CallOutcome.RATE_LIMITED, retry_after=600)
    wait_until_logged(manager, caplog, "is paused")
    assert "pool=1" in caplog.text


def test_calls_that_fill_the_threads_of_a_loop_are_named(manager, caplog):
    with ThreadPoolExecutor(2, "asyncio") as pool, call(manager):
        for _ in range(2):
            pool.submit(lambda: call(manager).settle())
        asyncio.run(until(lambda: "waits fill a thread pool (2 named asyncio_*)" in caplog.text))
