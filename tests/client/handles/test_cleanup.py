"""A cleanup starts at once, and runs to its end whatever happens to its caller."""

import asyncio

import pytest

from raftalloc.client.handles.cleanup import CleanupTasks
from raftalloc.errors import Unavailable


async def fail(after=None):
    if after is not None:
        await after.wait()
    raise Unavailable("no leader")


def test_cleanup_that_never_waits_reports_its_error(run):
    async def scenario():
        cleanups = CleanupTasks()
        with pytest.raises(Unavailable):
            await cleanups.run(fail())
        assert cleanups.is_idle

    run(scenario())


def test_cleanup_outlives_its_caller_and_logs_its_error(run, caplog):
    async def scenario():
        cleanups, answered = CleanupTasks(), asyncio.Event()
        caller = asyncio.create_task(cleanups.run(fail(answered)), eager_start=True)
        caller.cancel()
        await asyncio.wait([caller])
        assert caller.cancelled()
        assert not cleanups.is_idle
        answered.set()
        await cleanups.wait(5)
        assert cleanups.is_idle

    run(scenario())
    assert "no leader" in caplog.text


def test_cancelled_cleanup_wakes_its_caller(run):
    async def cancel_itself():
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async def scenario():
        with pytest.raises(asyncio.CancelledError):
            await CleanupTasks().run(cancel_itself())

    run(scenario())
