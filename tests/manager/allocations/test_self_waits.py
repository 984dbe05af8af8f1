"""A decorated function neither runs without its grant nor waits for its own caller."""

import asyncio
import contextvars
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext

import pytest

from raftalloc import (
    AllocationLost,
    Rejected,
    ResourceRequest,
    SyncResourceManager,
    current_allocation,
)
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
    monkeypatch.setattr("raftalloc.manager.self_waits.STALL_S", 0)
    monkeypatch.setattr("raftalloc.manager.self_waits.HANDOVER_S", 0)


def in_new_context(function, *args):
    """Call a function as a web server's worker thread does."""
    return contextvars.Context().run(function, *args)


def holders(manager):
    return manager.allocations_of(AGENT, keep_alive=False)


def rows(number):
    return (each for each in [number, number + 10])


class TestUnfinishedResults:
    @pytest.fixture(params=[True, 0])
    def requires(self, request, manager):
        return manager.requires(browser=1, agent_id=AGENT, wait=request.param)

    @pytest.fixture
    def steps(self):
        """The number of grants during each step of `read`."""
        return []

    @pytest.fixture
    def read(self, manager, requires, steps):
        return requires(lambda n: (steps.append(len(holders(manager))) or each for each in rows(n)))

    def test_zip_of_two_results_names_the_remedy(self, read, steps):
        with pytest.raises(Rejected) as raised:
            list(zip(read(1), read(2), strict=True))
        assert "into a list" in raised.value.remedy
        assert steps == [1, 1]
        assert list(zip(list(read(1)), read(2), strict=True)) == [(1, 2), (11, 12)]

    def test_abandoned_iterator_gives_way_and_takes_no_further_step(self, read, steps):
        outer = read(1)
        next(outer)
        assert list(read(2)) == [2, 12]
        for _ in range(2):
            with pytest.raises(Rejected, match="gave up its resources"):
                next(outer)
        assert steps == [1, 1, 1]
        outer.close()

    def test_abandoned_async_stream_takes_no_further_step(self, run, requires):
        async def chunks():
            yield 1
            yield 2

        @requires
        async def stream():
            return chunks()

        async def scenario():
            async for _ in await stream():
                await stream()

        with pytest.raises(Rejected, match="gave up its resources"):
            run(scenario())

    def test_results_are_read_in_turn(self, read, steps):
        assert list(map(list, [read(1), read(2)])) == [[1, 11], [2, 12]]
        assert steps == [1] * 4

    def test_only_one_of_two_abandoned_iterators_gives_way(self, manager, read):
        manager.register_node("n", {"browser": 2})
        next(oldest := read(1))
        next(other := read(2))
        assert list(read(3)) == [3, 13]
        assert list(other) == [12]
        with pytest.raises(Rejected):
            next(oldest)

    def test_step_cannot_request_its_own_resources(self, requires, read):
        with pytest.raises(Rejected, match="deadlock"):
            next(requires(lambda: (read(each) for each in rows(1)))())

    def test_open_exit_stack_keeps_its_grant(self, manager, requires, read):
        stack = requires(lambda: ExitStack())()
        with pytest.raises(Rejected, match="deadlock"):
            read(1)
        assert len(holders(manager)) == 1
        stack.close()

    def test_zip_runs_if_both_fit(self, manager, read):
        manager.register_node("n", {"browser": 2})
        assert list(zip(read(1), read(2), strict=True)) == [(1, 2), (11, 12)]

    def test_plain_request_takes_the_grant_of_its_callers_result(self, manager, read):
        result = read(1)
        manager.acquire(browser=1, agent_id=AGENT, wait=True).release()
        assert next(result) == 1
        assert manager.allocate_resources(ResourceRequest(agent_id=AGENT, resources={"browser": 1}))
        with pytest.raises(Rejected, match="gave up its resources"):
            next(result)

    def test_returned_task_keeps_its_grant(self, run, requires):
        start = requires(lambda: asyncio.create_task(requires(asyncio.sleep)(0, "ran")))

        async def scenario():
            return await start()

        with pytest.raises(Rejected, match="unfinished task"):
            run(scenario())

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
    def test_bare_future_keeps_its_grant(self, requires):
        create = requires(lambda: Future())
        first = create()
        with pytest.raises(Rejected, match="unfinished future"):
            create()
        first.cancel()
        assert create().cancel()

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


def test_second_iterator_waits_for_another_holder(manager, waiting):
    manager.register_node("n", {"browser": 2})
    other = manager.acquire(browser=1, agent_id="other")

    def release_later():
        manager.run(until_pending(manager.asynchronous, AGENT))
        manager.run(asyncio.sleep(0.3))
        other.release()

    next(first := waiting(rows)(1))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(release_later)
        assert list(waiting(rows)(2)) == [2, 12]
    assert list(first) == [11]


def test_nested_loops_of_two_threads_do_not_wait_for_each_other(manager, waiting):
    manager.register_node("n", {"browser": 2})
    both_reading = threading.Barrier(2)

    def nested(_):
        next(outer := waiting(rows)(1))
        both_reading.wait()
        try:
            return list(waiting(rows)(2)) + list(outer)
        except Rejected as error:
            return error.field
        finally:
            outer.close()

    with ThreadPoolExecutor(2) as pool:
        assert "requires" in list(pool.map(nested, range(2)))


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.usefixtures("short_stalls")
def test_more_results_than_fit_are_read_by_a_pool(waiting, workers):
    read = waiting(rows)
    expected = [[each, each + 10] for each in range(4)]
    with ThreadPoolExecutor(workers) as pool:
        assert list(pool.map(list, [read(each) for each in range(4)])) == expected
        assert list(pool.map(list, map(read, range(4)))) == expected


@pytest.mark.parametrize("limit", ["capacity", "parent quota"])
def test_threads_abandon_their_streams_side_by_side(manager, limit):
    manager.register_node("n", {"browser": 2 if limit == "capacity" else 8})
    manager.set_quota("org", {"browser": 2} if limit == "parent quota" else {})
    manager.set_quota("lab", {}, parent="org")
    read = manager.requires(browser=1, agent_id=AGENT, agent_type="lab", wait=True)(rows)

    def take_firsts(_):
        firsts = []
        for number in range(4):
            stream = read(number)
            firsts.append(next(stream))
        return firsts

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(take_firsts, range(3))) == [[0, 1, 2, 3]] * 3


def test_outer_iterator_keeps_its_grant_while_another_holder_can_make_room(manager, waiting):
    manager.register_node("n", {"browser": 2})
    next(outer := waiting(rows)(1))
    other = manager.acquire(browser=1, agent_id="other")

    def release_later():
        manager.run(until_pending(manager.asynchronous, AGENT))
        time.sleep(0.3)  # The waiting request checks for a deadlock meanwhile.
        other.release()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(release_later)
        assert list(waiting(rows)(2)) == [2, 12]
    assert list(outer) == [11]


def test_abandoned_stream_gives_way_under_a_limit_on_allocations(manager):
    manager.set_quota("lab", {}, allocations_max=1)
    read = manager.requires(cpu=1, agent_id=AGENT, agent_type="lab", wait=True)(rows)
    next(first := read(1))
    assert list(read(2)) == [2, 12]
    first.close()


def test_result_of_a_thread_gives_way_when_it_ends(manager, waiting):
    results = []

    def produce():
        results.append(waiting(rows)(1))
        created.set()
        manager.run(until_pending(manager.asynchronous, AGENT))

    created = threading.Event()
    thread = threading.Thread(target=produce)
    thread.start()
    created.wait()
    assert list(waiting(rows)(2)) == [2, 12]
    thread.join()
    assert list(results[0]) == [1, 11]


@pytest.mark.parametrize("is_handed_over", [False, True])
@pytest.mark.usefixtures("short_stalls")
def test_stream_of_a_failed_task_gives_way(run, waiting, is_handed_over):
    @waiting
    async def ask():
        return rows(1)

    async def parse(stream):
        raise ValueError(next(stream := stream or await ask()))

    async def scenario():
        streams = [await ask() if is_handed_over else None for _ in range(3)]
        return await asyncio.gather(*map(parse, streams), return_exceptions=True)

    assert [each.args for each in run(scenario())] == [(1,)] * 3


@pytest.mark.usefixtures("short_stalls")
def test_web_worker_goes_on_after_a_stream_that_nobody_closed(waiting):
    stream = in_new_context(waiting(rows), 1)
    in_new_context(next, stream)
    assert in_new_context(lambda: list(waiting(rows)(2))) == [2, 12]
    assert list(stream) == [11]


class TestStreamThatIsStillWanted:
    """A second request waits, and the stream ends under the grant that it began with."""

    @pytest.fixture
    def ask(self, waiting):
        return waiting(lambda: (current_allocation().id for _ in range(3)))

    @pytest.fixture
    def refused(self, manager):
        """Make a request that waits briefly, and assert that it gets nothing."""

        def request():
            with pytest.raises(Rejected):
                manager.requires(browser=1, agent_id=AGENT, wait=0.2)(pytest.fail)("took the grant")

        return request

    def test_other_thread_does_not_take_an_unused_result(self, manager, ask, refused):
        stream = ask()
        (grant,) = holders(manager)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(refused).result()
        assert list(stream) == [grant.id] * 3

    def test_worker_takes_a_step_and_then_serves_another_request(self, ask, refused):
        with ThreadPoolExecutor(1) as pool:
            stream = pool.submit(in_new_context, ask).result()
            first = pool.submit(in_new_context, next, stream).result()
            pool.submit(in_new_context, refused).result()
        assert list(stream) == [first] * 2

    def test_background_task_waits_for_the_reader_that_started_it(self, run, manager, ask, waiting):
        async def scenario():
            stream = ask()
            first = next(stream)
            background = asyncio.create_task(waiting(asyncio.sleep)(0))
            await asyncio.to_thread(manager.run, until_pending(manager.asynchronous, AGENT))
            await asyncio.sleep(0.2)
            assert list(stream) == [first] * 2
            await background

        run(scenario())

    def test_blocking_call_of_another_task_is_rejected(self, run, ask):
        async def call():
            return ask()

        async def scenario():
            stream = ask()
            first = next(stream)
            other = asyncio.create_task(call())
            await asyncio.sleep(0)
            with pytest.raises(Rejected, match="deadlock"):
                await other
            assert list(stream) == [first] * 2

        run(scenario())

    def test_stream_of_a_handlers_task_stays_open_for_its_receiver(self, run, manager, waiting):
        @waiting
        async def handle():
            await asyncio.sleep(0.05)
            opened = current_allocation().id
            return (current_allocation().id == opened for _ in range(2))

        async def serve():
            stream = await asyncio.create_task(handle())
            return [await asyncio.sleep(0.02, each) for each in stream]

        async def scenario():
            return await asyncio.gather(*(serve() for _ in range(4)))

        assert run(scenario()) == [[True, True]] * 4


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
    @manager.requires(browser=1, agent_id=AGENT)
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
    requires = manager.requires(browser=1, agent_id=AGENT)

    async def scenario():
        async with requires(lambda: nullcontext())():
            manager.terminate(holders(manager)[0].id, reason="test")
            await asyncio.Event().wait()

    with pytest.raises(AllocationLost):
        run(scenario())
