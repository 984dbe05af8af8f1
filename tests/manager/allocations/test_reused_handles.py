"""A handle from `acquire` that is used like a semaphore raises or warns."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext

import pytest

from raftalloc import InvalidRequest, SyncResourceManager, Unavailable
from raftalloc.client.handles.tracking import AllocationTracker

SHARED = "another thread or task"


@pytest.fixture(scope="module")
def manager(tmp_path_factory):
    with SyncResourceManager(data_dir=tmp_path_factory.mktemp("data")) as opened:
        opened.register_node("n", {"cpu": 8})
        yield opened


def use(handle):
    with handle:
        pass


async def use_async(handle):
    async with handle:
        pass


def raises_reuse():
    return pytest.raises(InvalidRequest, match="call `acquire` each time")


@pytest.mark.parametrize("options", [{}, {"count": 2}, {"lease_ttl": 0}, {"cancel_on_loss": True}])
@pytest.mark.parametrize("end", [use, lambda handle: handle.release()], ids=["block", "release"])
def test_released_handle_and_its_members_cannot_be_entered(run, manager, options, end):
    handle = manager.acquire(cpu=1, **options)
    end(handle)
    for each in (handle, *handle.members):
        with raises_reuse():
            use(each)
        with raises_reuse():
            run(use_async(each.asynchronous))


def test_handle_whose_release_failed_cannot_be_entered(manager, monkeypatch):
    async def fail(_tracker):
        raise Unavailable("the cluster is down")

    handle = manager.acquire(cpu=1)
    monkeypatch.setattr(AllocationTracker, "release", fail)
    use(handle)
    with raises_reuse():
        use(handle)


def test_coroutine_cannot_be_used_again(run, manager):
    async def scenario():
        pending = manager.asynchronous.acquire(cpu=1)
        await use_async(pending)
        with raises_reuse():
            await use_async(pending)
        with raises_reuse():
            await pending

    run(scenario())


def test_second_task_that_enters_a_coroutine_does_not_disturb_the_first(run, manager):
    async def scenario():
        pending = manager.asynchronous.acquire(cpu=1, agent_id="first")
        return await asyncio.gather(use_async(pending), use_async(pending), return_exceptions=True)

    first, second = run(scenario())
    assert first is None
    assert isinstance(second, InvalidRequest)
    assert not manager.allocations_of("first")


def test_threads_that_share_an_open_block_warn_once(manager, caplog):
    with manager.acquire(cpu=1) as handle, ExitStack() as blocks, ThreadPoolExecutor() as pool:
        list(pool.map(blocks.enter_context, [handle] * 3))
    assert caplog.text.count(SHARED) == 1


def test_tasks_that_share_an_open_block_warn_once(run, manager, caplog):
    async def work(handle, barrier):
        async with handle:
            await barrier.wait()

    async def scenario():
        handle = await manager.asynchronous.acquire(cpu=1)
        barrier = asyncio.Barrier(3)
        await asyncio.gather(*(work(handle, barrier) for _ in range(3)))

    run(scenario())
    assert caplog.text.count(SHARED) == 1


def test_block_within_the_callers_own_block_does_not_warn(run, manager, caplog):
    async def scenario():
        async with manager.asynchronous.acquire(cpu=1) as handle:
            await use_async(handle)

    run(scenario())
    with manager.acquire(cpu=1) as handle:
        use(handle)
    assert SHARED not in caplog.text


def test_handle_or_member_for_each_worker_does_not_warn(manager, caplog):
    with manager.acquire(cpu=1, count=2) as array, ThreadPoolExecutor() as pool:
        list(pool.map(use, [manager.acquire(cpu=1), *array.members]))
    assert SHARED not in caplog.text


def test_array_that_still_has_a_member_can_be_entered(manager):
    array = manager.acquire(cpu=1, count=2, agent_id="array")
    use(array.members[0])
    with array:
        assert len(manager.allocations_of("array", keep_alive=False)) == 1


def test_decorated_result_that_another_task_enters_does_not_warn(run, manager, caplog):
    @manager.requires(cpu=1)
    async def open_page():
        return nullcontext()

    async def scenario():
        await use_async(await asyncio.create_task(open_page()))

    run(scenario())
    assert SHARED not in caplog.text
