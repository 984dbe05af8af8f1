"""Users' programs, which use only the documented API. `test_programs.py` runs them on several releases.

`python programs.py NAME...` prints their results as JSON. Each form of `acquire` and `requires` expects a
cluster in the environment, whose only node is this machine, with one core.
"""

import asyncio
import json
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from io import StringIO
from pathlib import Path
from unittest import mock

import raftalloc
from raftalloc import ResourceManager, ResourceRequest, SyncResourceManager

AGENT = "crawler-7d9f8b6c5-x2k4q"
CORE = {"cpu": 1, "agent_id": AGENT}


def held(manager):
    return len(manager.allocations_of(AGENT, keep_alive=False))


def version(manager):
    return raftalloc.__version__


def allocator(manager):
    return "embedded" if manager.client.endpoints == ("in-process",) else "cluster"


def register_provider(manager):
    manager.register_node("postgres", {"db_connections": 1}, provider=True)


def acquire_block(manager):
    with manager.acquire(**CORE, local=True, wait="1m"):
        during = held(manager)
    return during, held(manager)


def acquire_handle(manager):
    allocation = manager.acquire({"cpu": 1}, agent_id=AGENT, priority="high", duration="1h")
    during = held(manager)
    allocation.release()
    return during, held(manager)


def acquire_request(manager):
    with manager.acquire(ResourceRequest(agent_id=AGENT, resources={"cpu": 1})):
        during = held(manager)
    return during, held(manager)


def acquire_nested(manager):
    with manager.acquire(**CORE), manager.acquire(**CORE):
        return held(manager)


def acquire_duplicate_key(manager):
    options = {**CORE, "idempotency_key": "run-7"}
    with manager.acquire(**options), manager.acquire(**options):
        return held(manager)


def acquire_retry_after_death(manager):
    request = ResourceRequest(
        agent_id=AGENT, resources={"cpu": 1}, lease_ttl=4, idempotency_key="run-8"
    )
    first = manager.run(manager.client.allocator.allocate(request.to_message()))
    with manager.acquire(request) as allocation:
        return allocation.id == first.granted.allocations[0].id


def leave_default_lease(manager):
    """Return a grant whose lease is not renewed, as if its agent had been killed."""
    request = ResourceRequest(agent_id=AGENT, resources={"cpu": 1}, lease_ttl=30)
    manager.run(manager.client.allocator.allocate(request.to_message()))
    return manager.allocations_of(AGENT, keep_alive=False)[0]


def status_script(manager):
    with leave_default_lease(manager) as before:
        for pause in (10, 12):
            time.sleep(pause)
            with SyncResourceManager() as script:
                script.allocations_of(AGENT)
                time.sleep(0.5)
        (after,) = manager.allocations_of(AGENT, keep_alive=False)
    return "unchanged" if after.expires_at == before.expires_at else "renewed"


def resume_late(manager):
    leave_default_lease(manager)
    time.sleep(26)
    with manager.allocations_of(AGENT)[0]:
        time.sleep(5)
        return held(manager)


def hold_short_lease(manager):
    """Hold a grant from creating the file `holding` until the file `done` exists."""
    with manager.acquire(**CORE, lease_ttl=10) as allocation:
        Path("holding").touch()
        while not Path("done").exists():
            time.sleep(0.1)
        return "held" if held(manager) else allocation.lost.code


def refusing_client():
    return mock.Mock(**{"fleet.list_all_nodes.side_effect": LookupError})


async def client_patched(manager):
    fake = mock.PropertyMock(return_value=refusing_client())
    async with ResourceManager() as other:
        with mock.patch.object(ResourceManager, "client", fake):
            return len(await other.list_nodes())


def client_patched_blocking(manager):
    fake = mock.PropertyMock(return_value=refusing_client())
    with mock.patch.object(ResourceManager, "client", fake):
        return len(manager.list_nodes())


async def client_overridden(manager):
    class Offline(ResourceManager):
        client = refusing_client()

    async with Offline() as other:
        return len(await other.list_nodes())


def held_in_block(manager, handle):
    with handle:
        return held(manager)


async def held_in_async_block(manager, handle):
    async with handle:
        return held(manager)


def acquire_reentered(manager):
    with manager.acquire(**CORE) as handle:
        during = held_in_block(manager, handle)
    return during, held(manager)


def acquire_shared_with_thread(manager):
    with manager.acquire(**CORE) as handle, ThreadPoolExecutor() as pool:
        during = pool.submit(held_in_block, manager, handle).result()
    return during, held(manager)


def acquire_reused(manager):
    handle = manager.acquire(**CORE)
    return [held_in_block(manager, handle) for _ in range(2)]


async def acquire_reused_async(manager):
    async with ResourceManager() as other:
        handle = await other.acquire(**CORE)
        return [await held_in_async_block(manager, handle) for _ in range(2)]


async def acquire_reused_unawaited(manager):
    async with ResourceManager() as other:
        handle = other.acquire(**CORE)
        return [await held_in_async_block(manager, handle) for _ in range(2)]


async def acquire_async_block(manager):
    async with ResourceManager() as other:
        async with other.acquire(**CORE):
            during = held(manager)
        return during, held(manager)


async def acquire_until_close(manager):
    async with ResourceManager() as other:
        await other.acquire(**CORE)
        during = held(manager)
    return during, held(manager)


async def acquire_cancel_on_loss(manager):
    async with ResourceManager() as other, other.acquire(**CORE, cancel_on_loss=True) as allocation:
        manager.terminate(allocation.id, reason="test")
        await asyncio.Event().wait()


async def acquire_on_notice(manager):
    notices = asyncio.Queue()
    async with ResourceManager() as other:
        await other.set_queue(preemption="lower_priority", grace="1m", min_run=0)
        async with other.acquire(**CORE, on_notice=notices.put) as allocation:
            urgent = asyncio.create_task(other.acquire(**CORE, priority="critical", wait=True))
            noticed = await notices.get()
        await urgent
    return noticed is allocation


def requires_function(manager):
    return manager.requires(**CORE)(held)(manager), held(manager)


async def requires_coroutine(manager):
    @manager.requires(**CORE)
    async def work():
        return held(manager)

    return await work(), held(manager)


def requires_context_manager(manager):
    @manager.requires(**CORE)
    @contextmanager
    def page():
        yield

    with page():
        during = held(manager)
    return during, held(manager)


async def requires_async_context_manager(manager):
    @manager.requires(**CORE)
    @asynccontextmanager
    async def page():
        yield

    async with page():
        during = held(manager)
    return during, held(manager)


def requires_iterator(manager):
    rows = manager.requires(**CORE)(lambda: map(held, [manager]))
    return *rows(), held(manager)


def requires_two_iterators(manager):
    rows = manager.requires(**CORE)(lambda: map(str, [1]))
    return [*zip(rows(), rows(), strict=True)]


async def requires_stream(manager):
    async def chunks():
        yield held(manager)

    stream = manager.requires(**CORE)(lambda: chunks())
    return *[each async for each in stream()], held(manager)


def requires_file(manager):
    with manager.requires(**CORE)(lambda: StringIO())():
        return held(manager)


def requires_bare_futures(manager):
    create = manager.requires(**CORE)(lambda: Future())
    return [future.cancel() for future in (create(), create())]


def requires_long_future(manager, wait=True):
    with ThreadPoolExecutor() as pool:
        submit = manager.requires(**CORE, wait=wait)(pool.submit)
        first = submit(time.sleep, 7)
        return "in turn" if submit(first.done).result() else "together"


def requires_future_without_wait(manager):
    return requires_long_future(manager, wait=0)


async def requires_tasks(manager):
    async def follow():
        return "in turn" if first.done() else "together"

    start = manager.requires(**CORE, wait=True)(lambda work: asyncio.create_task(work))
    first = start(asyncio.sleep(0.1))
    _, order = await asyncio.gather(first, start(follow()))
    return order


async def requires_task_arguments(manager):
    @manager.requires(**CORE, wait=True)
    def start(items):
        return asyncio.create_task(asyncio.sleep(0, list(items)))

    buffer, tasks = [], []
    for number in range(3):
        buffer.append(number)
        tasks.append(start(buffer))
        buffer.clear()
    return await asyncio.gather(*tasks)


def square_if_held(manager):
    return manager.requires(**CORE, wait=True)(lambda number: number * number * held(manager))


def requires_cloudpickle(manager):
    import cloudpickle

    square = square_if_held(manager)
    return square(2), cloudpickle.loads(cloudpickle.dumps(square))(3)


def requires_joblib(manager):
    from joblib import Parallel, delayed

    return Parallel(2)(map(delayed(square_if_held(manager)), range(4)))


def requires_dask(manager):
    from distributed import Client

    with Client(n_workers=2, host="127.0.0.1", dashboard_address="127.0.0.1:0") as client:
        return client.gather(client.map(square_if_held(manager), range(4)))


def run(name, arguments="{}"):
    """Return the result of `NAME`, or of `NAME=MANAGER_ARGUMENTS` in JSON, or the type of its error."""
    try:
        with SyncResourceManager(**json.loads(arguments)) as manager:
            result = globals()[name](manager)
            return asyncio.run(result) if asyncio.iscoroutine(result) else result
    except Exception as error:  # noqa: BLE001 - an error is a result to compare
        sys.excepthook(*sys.exc_info())
        return type(error).__name__


if __name__ == "__main__":
    print(json.dumps([run(*word.split("=", 1)) for word in sys.argv[1:]]))
