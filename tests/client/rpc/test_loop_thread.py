"""A loop's thread hands over every outcome, and does not outlive the interpreter."""

import asyncio
import gc
import threading
import weakref

import psutil
import pytest

from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.errors import InvalidRequest
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def thread():
    thread = LoopThread()
    yield thread
    if not thread._is_stopped:
        thread.stop()


def test_thread_has_left_the_process_when_stop_returns():
    process = psutil.Process()
    for _ in range(200):
        loop = LoopThread()
        loop.stop()
        assert loop._thread.native_id not in [thread.id for thread in process.threads()]


def test_result_that_races_with_a_cancellation_is_undone(thread):
    undone = []

    async def undo(result):
        undone.append(result)

    async def scenario():
        call = asyncio.create_task(thread.call(asyncio.sleep(0, "granted"), undo))
        await asyncio.sleep(0)
        thread.block_on(asyncio.sleep(0.01))  # The result is ready, but this loop has not seen it.
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()

    asyncio.run(scenario())
    assert undone == ["granted"]


def test_stop_fails_a_blocked_caller(thread):
    async def stop_and_wait():
        threading.Thread(target=thread.stop).start()
        await asyncio.sleep(WAIT_TIMEOUT_S)

    with pytest.raises(InvalidRequest, match="is closed"):
        thread.block_on(stop_and_wait())


def test_error_is_freed_without_the_garbage_collector(thread):
    class Failure(Exception):
        pass

    async def fail():
        raise Failure

    gc.disable()
    try:
        try:
            thread.block_on(fail())
        except Failure as error:
            reference = weakref.ref(error)
        thread.block_on(asyncio.sleep(0))
        assert reference() is None
    finally:
        gc.enable()


def test_call_runs_on_a_loop_whose_create_task_takes_no_eager_start(thread):
    def create_task(loop, coroutine, *, name=None, context=None):
        return asyncio.Task(coroutine, loop=loop, name=name, context=context)

    thread.loop.set_task_factory(create_task)
    assert thread.start(asyncio.sleep(0)).result(WAIT_TIMEOUT_S) is None
