"""A future that a decorated function returns keeps its grant for as long as its work runs."""

import asyncio
import re
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from raftalloc import Rejected, ResourceRequest, SyncResourceManager
from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.manager.requires.holds import warn_once

AGENT = "crawler-7d9f8b6c5-x2k4q"


@pytest.fixture(autouse=True)
def _expired_timers(monkeypatch):
    monkeypatch.setattr("raftalloc.manager.self_waits.STALL_S", 0)
    monkeypatch.setattr("raftalloc.manager.self_waits.HANDOVER_S", 0)
    monkeypatch.setattr("raftalloc.client.handles.long_waits.REPORT_DELAY_S", 0)


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("n", {"cpu": 1, "browser": 1})
        yield opened


@pytest.fixture
def requires(manager):
    return lambda wait: manager.requires(cpu=1, agent_id=AGENT, wait=wait)


@pytest.fixture
def gate():
    """The event that ends the jobs."""
    return threading.Event()


@pytest.fixture(params=["running", "queued", "other loop", "own thread"])
def submit(request, gate):
    def in_own_thread():
        future = Future()
        threading.Thread(target=lambda: future.set_result(gate.wait())).start()
        return future

    other = LoopThread()
    with ThreadPoolExecutor(1) as pool:
        if request.param == "queued":
            pool.submit(gate.wait)
        yield {
            "running": lambda: pool.submit(gate.wait),
            "queued": lambda: pool.submit(gate.wait),
            "other loop": lambda: asyncio.run_coroutine_threadsafe(
                asyncio.to_thread(gate.wait), other.loop
            ),
            "own thread": in_own_thread,
        }[request.param]
        gate.set()
    other.stop()


@pytest.fixture(params=["task", "executor", "gather"])
def start(request, gate):
    return {
        "task": lambda: asyncio.create_task(asyncio.to_thread(gate.wait)),
        "executor": lambda: asyncio.get_running_loop().run_in_executor(None, gate.wait),
        "gather": lambda: asyncio.gather(asyncio.to_thread(gate.wait)),
    }[request.param]


@pytest.mark.parametrize("wait", [0, 0.1])
def test_future_keeps_its_grant_until_it_is_done(requires, submit, gate, wait):
    first = requires(wait)(submit)()
    with pytest.raises(Rejected) as raised:
        requires(wait)(submit)()
    assert "deadlock" not in raised.value.message
    gate.set()
    first.result()
    assert requires(0)(submit)().result()


@pytest.mark.parametrize("wait", [0, 0.1])
@pytest.mark.parametrize("is_async", [False, True])
def test_future_of_the_callers_loop_keeps_its_grant(run, requires, start, gate, wait, is_async):
    async def start_async():
        return start()

    call = requires(wait)(start_async if is_async else start)

    async def scenario():
        first = await call() if is_async else call()
        try:
            with pytest.raises(Rejected):
                await call()
        finally:
            gate.set()
        await first

    run(scenario())


def test_task_cannot_give_its_grant_to_a_task_that_it_awaits(run, requires):
    async def crawl(depth):
        return 1 + await start(depth - 1) if depth else 0

    start = requires(True)(lambda depth: asyncio.create_task(crawl(depth)))
    with pytest.raises(Rejected, match="unfinished task"):
        run(crawl(3))


@pytest.mark.parametrize(("calls", "warnings"), [(1, 0), (3, 1)])
def test_deferred_body_warns_once(run, requires, caplog, calls, warnings):
    @requires(True)
    def start_upload():
        return asyncio.create_task(asyncio.sleep(0))

    async def scenario():
        for _ in range(2):
            await asyncio.gather(*(start_upload() for _ in range(calls)))

    warn_once.cache_clear()
    run(scenario())
    assert len(re.findall("start_upload, which `requires` .* `async def`", caplog.text)) == warnings


def test_blocking_request_for_the_grant_of_a_task_is_rejected(run, manager, requires):
    request = ResourceRequest(agent_id=AGENT, resources={"cpu": 1}, wait=60)

    async def scenario():
        task = requires(True)(lambda: asyncio.create_task(asyncio.sleep(0)))()
        with pytest.raises(Rejected, match="block the event loop"):
            requires(True)(pytest.fail)("ran beside the task")
        with pytest.raises(Rejected, match="block the event loop"):
            manager.acquire(request)
        assert "block the event loop" in manager.allocate_resources(request).reason
        await task

    run(scenario())


@pytest.mark.parametrize("submit", ["running"], indirect=True)
def test_long_wait_names_the_callers_own_future(requires, submit, gate, caplog, monkeypatch):
    monkeypatch.setattr(caplog.handler, "flush", gate.set)  # The warning ends the job.
    first = requires(True)(submit)()
    requires(True)(submit)()
    assert first.done()
    assert "waits for its own future" in caplog.text


def test_bare_future_keeps_its_grant_once_it_runs(requires):
    future = requires(0)(lambda: Future())()
    future.set_running_or_notify_cancel()
    with pytest.raises(Rejected):
        requires(0)(str)()


@pytest.mark.parametrize("kind", [Future, asyncio.Future])
def test_bare_future_keeps_its_grant_under_two_decorators(run, manager, requires, kind):
    create = manager.requires(browser=1, agent_id=AGENT, wait=True)(requires(True)(lambda: kind()))

    async def scenario():
        first = create()
        with pytest.raises(Rejected, match="unfinished future") as raised:
            create()
        assert "complete or cancel" in raised.value.remedy
        assert manager.get_utilization_metrics().active_allocations == 2
        first.cancel()
        assert type(create()) is kind

    run(scenario())
