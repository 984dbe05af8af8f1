"""A decorated function neither runs without its grant nor waits for its own caller."""

import asyncio
import re
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, nullcontext

import pytest

from raftalloc import AllocationLost, Rejected, ResourceRequest, SyncResourceManager
from tests.manager.fleet import until_pending

AGENT = "crawler-7d9f8b6c5-x2k4q"


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("n", {"browser": 1, "cpu": 64})
        yield opened


@pytest.fixture
def waiting(manager):
    return manager.requires(browser=1, agent_id=AGENT, wait=True)


@pytest.fixture
def short_stalls(monkeypatch):
    monkeypatch.setattr("raftalloc.manager.requires.self_waits.STALL_S", 0)
    monkeypatch.setattr("raftalloc.manager.requires.self_waits.HANDOVER_S", 0)


def holders(manager):
    return manager.allocations_of(AGENT, keep_alive=False)


def rows(number):
    return (each for each in [number, number + 10])


class TestProgramsThatHeldOnlyForTheCall:
    """These ran on 0.4.0."""

    @pytest.fixture(params=[True, 0])
    def requires(self, request, manager):
        return manager.requires(browser=1, agent_id=AGENT, wait=request.param)

    def test_two_results_are_read_together(self, requires):
        read = requires(rows)
        assert list(zip(read(1), read(2), strict=True)) == [(1, 2), (11, 12)]

    def test_loop_reads_only_the_first_match(self, requires):
        find = requires(re.finditer)
        for text in ("1 2", "3 4", "5 6"):
            matches = find(r"\d", text)
            assert next(matches)[0] == text[0]

    def test_plain_request_follows_an_unfinished_result(self, manager, requires):
        result = requires(rows)(1)
        manager.acquire(browser=1, agent_id=AGENT, wait=True).release()
        assert next(result) == 1
        assert manager.allocate_resources(ResourceRequest(agent_id=AGENT, resources={"browser": 1}))

    def test_returned_task_calls_a_decorated_function(self, run, requires):
        start = requires(lambda: asyncio.create_task(requires(asyncio.sleep)(0, "ran")))

        async def scenario():
            return await start()

        assert run(scenario()) == "ran"

    @pytest.mark.usefixtures("short_stalls")
    def test_loop_hands_each_item_to_a_task_or_thread(self, run, manager, requires):
        count_holders = requires(lambda: (len(holders(manager)) for _ in range(3)))

        async def scenario():
            return [
                await asyncio.gather(requires(asyncio.sleep)(0, each))
                + [await asyncio.to_thread(requires(str), each)]
                for each in count_holders()
            ]

        assert run(scenario()) == [[1, "1"]] * 3

    def test_call_is_not_deferred_while_there_is_capacity(self, run, manager):
        async def chunks():
            yield "chunk"

        @manager.requires(cpu=1, agent_id=AGENT, wait=True)
        def complete(*, stream):
            return chunks() if stream else "text"

        async def scenario():
            return [complete(stream=False) async for _ in complete(stream=True)]

        assert run(scenario()) == ["text"]

    def test_caller_starts_two_tasks(self, run, manager, waiting):
        started = []
        holders_by_call = []

        async def work(value):
            started.append(value)
            return value

        @waiting
        def start(value):
            holders_by_call.append([each.id for each in holders(manager)])
            return asyncio.create_task(work(value))

        async def scenario():
            tasks = start(1), start(2)
            assert not started
            return await asyncio.gather(*tasks)

        assert run(scenario()) == [1, 2]
        (first,), (second,) = holders_by_call
        assert first != second

    def test_tasks_of_a_decorated_coroutine_run_one_at_a_time(self, run, manager, waiting):
        steps = []

        @waiting
        async def work():
            steps.append("start")
            if len(steps) == 1:
                await asyncio.to_thread(manager.run, until_pending(manager.asynchronous, AGENT))
            steps.append("end")

        async def scenario():
            await asyncio.gather(work(), work())

        run(scenario())
        assert steps == ["start", "end"] * 2

    @pytest.mark.usefixtures("short_stalls")
    def test_caller_completes_its_own_futures(self, requires):
        futures = [requires(lambda: Future())() for _ in range(2)]
        assert all(future.cancel() for future in futures)

    @pytest.mark.usefixtures("short_stalls")
    def test_results_are_gathered_before_they_are_read(self, run, waiting):
        @waiting
        async def read(number):
            return rows(number)

        async def scenario():
            return [list(each) for each in await asyncio.gather(read(1), read(2))]

        assert run(scenario()) == [[1, 11], [2, 12]]

    @pytest.mark.usefixtures("short_stalls")
    def test_results_of_a_pool_are_collected_before_they_are_read(self, waiting):
        with ThreadPoolExecutor(2) as pool:
            results = list(pool.map(waiting(rows), [1, 2]))
        assert list(map(list, results)) == [[1, 11], [2, 12]]


def test_hold_that_ends_early_warns(waiting, caplog):
    read = waiting(lambda: rows(1))
    next(first := read())
    read()
    assert next(first) == 11
    assert "continues without them" in caplog.text


def test_context_manager_that_gave_way_holds_for_its_block(manager, waiting):
    for block in [waiting(lambda: nullcontext())() for _ in range(2)]:
        with block:
            assert len(holders(manager)) == 1
    assert not holders(manager)


def test_other_thread_waits_for_an_iterator(manager, waiting):
    next(first := waiting(rows)(1))
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(waiting(lambda: "ran"))
        manager.run(until_pending(manager.asynchronous, AGENT))
        first.close()
        assert second.result() == "ran"


def test_result_keeps_its_hold_if_another_kind_is_short(manager):
    result = manager.requires(cpu=1, agent_id=AGENT)(rows)(1)
    with manager.acquire(browser=1, agent_id="other"), pytest.raises(Rejected):
        manager.acquire(cpu=1, browser=1, agent_id=AGENT)
    assert len(holders(manager)) == 1
    result.close()


@pytest.mark.parametrize("obstacle", ["holder", "quota"])
def test_refused_function_does_not_run_inside_an_async_block(run, manager, obstacle):
    if obstacle == "holder":
        manager.acquire(browser=1, agent_id="other")
    else:
        manager.set_quota("lab", {"browser": 0})
    inner = manager.requires(cpu=1, browser=1, agent_id=AGENT, agent_type="lab", wait=0.2)

    @manager.requires(cpu=1, agent_id=AGENT)
    @asynccontextmanager
    async def outer():
        yield

    async def scenario():
        async with outer():
            inner(pytest.fail)("ran without its grant")

    with pytest.raises(Rejected) as raised:
        run(scenario())
    assert raised.value.field != "requires"


@pytest.mark.parametrize("cores", [32, 1])
def test_entry_that_would_deadlock_its_loop_names_the_async_form(run, manager, cores):
    if cores == 1:
        manager.set_quota("lab", {"cpu": 2})
        manager.acquire(cpu=1, agent_id="other")

    @manager.requires(cpu=cores, agent_id=AGENT, agent_type="lab", wait=True)
    @contextmanager
    def block():
        yield

    async def use():
        with block():
            await asyncio.sleep(0)

    async def scenario():
        return await asyncio.gather(*(use() for _ in range(4)), return_exceptions=True)

    results = run(scenario())
    assert results[:2] == [None, None]
    assert all("asynccontextmanager" in error.remedy for error in results[2:])


@pytest.mark.parametrize("shortage", ["capacity", "parent quota"])
def test_entry_waits_for_the_holder_of_another_quota(run, manager, shortage):
    manager.set_quota("org", {"cpu": 2} if shortage == "parent quota" else {})
    for name in ("lab", "rival"):
        manager.set_quota(name, {}, parent="org")
    cores = 32 if shortage == "capacity" else 1
    manager.acquire(cpu=cores, agent_id="other", agent_type="rival")

    @manager.requires(cpu=cores, agent_id=AGENT, agent_type="lab", wait=0.3)
    @contextmanager
    def block():
        yield

    async def use():
        with block():
            await asyncio.sleep(0)

    async def scenario():
        return await asyncio.gather(use(), use(), return_exceptions=True)

    _, error = run(scenario())
    assert error.field != "requires"


def test_streams_are_open_one_at_a_time(run, waiting):
    opened = []

    async def chunks():
        await asyncio.sleep(0.01)
        yield len(opened)
        opened.pop()

    @waiting
    async def open_stream():
        opened.append(None)
        return chunks()

    async def read():
        return [count async for count in await open_stream()]

    async def scenario():
        return await asyncio.gather(*(read() for _ in range(6)))

    assert run(scenario()) == [[1]] * 6


def test_loss_cancels_the_returned_task_and_not_the_caller(run, manager):
    @manager.requires(browser=1, agent_id=AGENT, cancel_on_loss=True)
    async def start():
        return asyncio.create_task(asyncio.Event().wait())

    async def scenario():
        task = await start()
        manager.terminate(holders(manager)[0].id, reason="test")
        await asyncio.wait([task])
        assert task.cancelled()
        assert not asyncio.current_task().cancelling()

    run(scenario())


def test_loss_cancels_the_block_of_a_returned_context_manager(run, manager):
    requires = manager.requires(browser=1, agent_id=AGENT, cancel_on_loss=True)

    async def scenario():
        async with requires(lambda: nullcontext())():
            manager.terminate(holders(manager)[0].id, reason="test")
            await asyncio.Event().wait()

    with pytest.raises(AllocationLost):
        run(scenario())
