"""Programs that watch for the loss of a grant while they work."""

import asyncio

import anyio

from raftalloc import AllocationLost, ResourceManager
from tests.compat.programs.support import CORE, gives


async def lose_grant(manager, run, **options):
    """Await `run(train, alert)` in a block whose grant is terminated. Return the steps and the loss."""

    async def train():
        await asyncio.to_thread(manager.terminate, allocation.id, reason="test")
        await alerted.wait()
        await asyncio.sleep(0.5)  # Any cancellation is already due.
        steps.append("worked without the grant")

    async def alert():
        await allocation.wait_lost()
        alerted.set()

    steps, alerted = [], asyncio.Event()
    try:
        async with ResourceManager() as other, other.acquire(**CORE, **options) as allocation:
            if step := await run(train, alert):
                steps.append(step)
    except AllocationLost as error:
        steps.append(error.code)
    return steps


async def gather(*jobs):
    await asyncio.gather(*(job() for job in jobs))


@gives(["TERMINATED"])
def gather_with_a_watcher_is_cancelled(manager):
    return lose_grant(manager, gather)


@gives(["TERMINATED"])
def task_group_with_a_watcher_is_cancelled(manager):
    async def run(*jobs):
        async with asyncio.TaskGroup() as tasks:
            for job in jobs:
                tasks.create_task(job())

    return lose_grant(manager, run)


@gives(["TERMINATED"])
def anyio_task_group_with_a_watcher_is_cancelled(manager):
    async def run(*jobs):
        async with anyio.create_task_group() as tasks:
            for job in jobs:
                tasks.start_soon(job)

    return lose_grant(manager, run)


@gives(["TERMINATED"])
def wait_for_all_with_a_watcher_is_cancelled(manager):
    async def run(*jobs):
        tasks = [asyncio.create_task(job()) for job in jobs]
        try:
            await asyncio.wait(tasks)
        finally:  # A cancelled `wait` leaves its tasks running.
            for task in tasks:
                task.cancel()

    return lose_grant(manager, run)


@gives(["saved", "TERMINATED"])
def block_that_waits_for_the_first_task_saves(manager):
    async def run(train, alert):
        work, lost = asyncio.create_task(train()), asyncio.create_task(alert())
        await asyncio.wait([work, lost], return_when=asyncio.FIRST_COMPLETED)
        work.cancel()
        lost.cancel()
        await asyncio.to_thread(manager.list_nodes)
        return "saved"

    return lose_grant(manager, run)


@gives(["worked without the grant"])
def block_that_opts_out_runs_on(manager):
    return lose_grant(manager, gather, cancel_on_loss=False)
