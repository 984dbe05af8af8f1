"""A loss stops the work that lost its grant, and only that work."""

import asyncio
import gc
import signal
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

from raftalloc import AllocationLost, ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.client.handles.lifespan import is_serving_lifespan
from tools.support.waiting import WAIT_TIMEOUT_S, until


@pytest.fixture
def loses(run, tmp_path, monkeypatch):
    """Return a function that runs a program which ends with `AllocationLost`, and returns its steps."""

    async def main(program):
        steps = []
        async with ResourceManager(data_dir="data") as manager:
            await manager.register_node("box", {"cpu": 4})
            with pytest.raises(AllocationLost):
                await program(manager, steps)
        assert asyncio.current_task().cancelling() == 0
        return steps

    monkeypatch.chdir(tmp_path)
    return lambda program: run(main(program))


async def terminate(manager, *handles):
    for each in handles:
        await manager.terminate(each.id, reason="test")


async def work_for_ever():
    await asyncio.Event().wait()


async def allocate(manager, source, **fields):
    request = ResourceRequest(agent_id="a", resources={"cpu": 1}, **fields)
    if source == "acquire":
        return await manager.acquire(request)
    if source == "allocate_many":
        return (await manager.allocate_many([request], largest_first=True))[0]
    granted = await manager.allocate_resources(request)
    if source == "allocate_resources":
        return granted
    return (await manager.allocations_of("a", keep_alive=source))[0]


@pytest.mark.parametrize("lease_ttl", [0, 30])
@pytest.mark.parametrize("source", ["allocate_resources", "allocate_many", None, True, False])
def test_block_of_any_handle_is_cancelled(loses, source, lease_ttl):
    async def program(manager, _steps):
        async with await allocate(manager, source, lease_ttl=lease_ttl) as held:
            await terminate(manager, held)
            await work_for_ever()

    loses(program)


@pytest.mark.parametrize("source", ["acquire", "allocate_resources"])
class TestMembers:
    def test_other_members_of_an_array_finish(self, loses, source):
        async def program(manager, steps):
            async def work(member):
                with suppress(AllocationLost):
                    async with member:
                        await (work_for_ever() if member is victim else until(lambda: array.lost))
                        await manager.list_nodes()
                    steps.append("finished")

            async with await allocate(manager, source, count=4) as array:
                victim = array.members[1]
                await asyncio.gather(*map(work, array.members), terminate(manager, victim))
                await manager.list_nodes()
                steps.append("collected")

        assert loses(program) == ["finished"] * 3 + ["collected"]

    def test_only_member_has_a_block_within_that_of_its_array(self, loses, source):
        async def program(manager, steps):
            async def work(member):
                async with member:
                    steps.append("entered")
                    await terminate(manager, member)
                    await work_for_ever()

            async with await allocate(manager, source, count=1) as array:
                await asyncio.gather(*map(work, array.members))

        assert loses(program) == ["entered"]

    def test_array_is_cancelled_with_its_last_member(self, loses, source):
        async def program(manager, _steps):
            async with await allocate(manager, source, count=3) as array:
                await array.members[0].release()
                await terminate(manager, *array.members[1:])
                await work_for_ever()

        loses(program)

    def test_gang_is_cancelled_although_it_awaits_the_loss_of_another_member(self, loses, source):
        async def program(manager, _steps):
            async with await allocate(manager, source, count=2, gang=True) as gang:
                await terminate(manager, gang.members[1])
                await gang.members[0].wait_lost()

        loses(program)


def test_loss_of_one_member_of_an_array_is_logged(loses, caplog):
    async def program(manager, _steps):
        async with manager.acquire(cpu=1, count=2) as array:
            await terminate(manager, array.members[1])
            await until(lambda: array.lost)

    loses(program)
    assert caplog.text.count("stop using allocation") == 1


async def directly(held):
    await held.wait_lost()


async def through_a_member(held):
    await held.members[0].wait_lost()


async def in_a_race(held):
    tasks = [asyncio.create_task(each) for each in (work_for_ever(), held.wait_lost())]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[0].cancel()


async def in_a_task_group(held):
    async with asyncio.TaskGroup() as group:
        group.create_task(held.wait_lost())


async def in_a_race_with_each_step(held):
    lost = asyncio.create_task(held.wait_lost())
    while not lost.done():
        step = asyncio.create_task(asyncio.sleep(0))
        await asyncio.wait([step, lost], return_when=asyncio.FIRST_COMPLETED)


async def in_a_race_with_a_slow_alert(held):
    async def alert():
        await held.wait_lost()
        await asyncio.sleep(0.05)

    tasks = [asyncio.create_task(each) for each in (work_for_ever(), alert())]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[0].cancel()


async def in_a_race_beside_an_alert(held):
    async with asyncio.TaskGroup() as group:
        group.create_task(held.wait_lost())
        await in_a_race(held)


async def in_a_race_of_anyio(held):
    async def watch():
        await held.wait_lost()
        group.cancel_scope.cancel()

    async with anyio.create_task_group() as group:
        group.start_soon(work_for_ever)
        group.start_soon(watch)


async def by_cancelling_the_work(held):
    async def watch():
        await held.wait_lost()
        work.cancel()

    work = asyncio.create_task(work_for_ever())
    await asyncio.gather(work, watch(), return_exceptions=True)


async def by_failing_the_group(held):
    async def watch():
        raise await held.wait_lost()

    with pytest.raises(ExceptionGroup):  # noqa: PT012 - the group raises at its end
        async with asyncio.TaskGroup() as group:
            group.create_task(watch())
            await work_for_ever()


async def in_an_awaited_task(held):
    async def race_and_save():
        await in_a_race(held)
        await asyncio.sleep(0.05)

    await asyncio.create_task(race_and_save())


@pytest.mark.parametrize("source", ["acquire", "allocate_resources"])
@pytest.mark.parametrize(
    "wait",
    [
        directly,
        through_a_member,
        in_a_race,
        in_a_task_group,
        in_a_race_with_each_step,
        in_a_race_with_a_slow_alert,
        in_a_race_beside_an_alert,
        in_a_race_of_anyio,
        by_cancelling_the_work,
        by_failing_the_group,
        in_an_awaited_task,
    ],
)
def test_block_that_awaits_its_loss_goes_on(loses, source, wait):
    async def program(manager, steps):
        async with await allocate(manager, source, count=2, gang=True) as held:
            terminating = asyncio.create_task(terminate(manager, *held.members))
            await wait(held)
            await terminating
            await until(lambda: all(each.lost for each in held.members))
            await manager.list_nodes()
            steps.append("saved")

    assert loses(program) == ["saved"]


async def gathered(train, alert):
    await asyncio.gather(train(), alert())


async def in_a_group(train, alert):
    async with asyncio.TaskGroup() as group:
        group.create_task(train())
        group.create_task(alert())


async def in_a_group_of_anyio(train, alert):
    async with anyio.create_task_group() as group:
        group.start_soon(train)
        group.start_soon(alert)


async def in_the_body_of_a_group(train, alert):
    async with asyncio.TaskGroup() as group:
        group.create_task(alert())
        await train()


async def in_a_wait_for_all(train, alert, **options):
    pending = [asyncio.create_task(each()) for each in (train, alert)]
    try:
        while pending:
            _, pending = await asyncio.wait(pending, **options)
    finally:
        for task in pending:  # Unlike the others, `wait` does not pass a cancellation on.
            task.cancel()


async def in_a_wait_for_an_error(train, alert):
    await in_a_wait_for_all(train, alert, return_when=asyncio.FIRST_EXCEPTION)


async def in_a_polling_wait(train, alert):
    await in_a_wait_for_all(train, alert, timeout=0)


async def gathered_within_a_race(train, alert):
    await in_a_wait_for_all(
        lambda: gathered(train, alert), work_for_ever, return_when=asyncio.FIRST_COMPLETED
    )


@pytest.mark.parametrize("step_s", [0, 1e-6, 0.01])
@pytest.mark.parametrize(
    "combine",
    [
        gathered,
        in_a_group,
        in_a_group_of_anyio,
        in_the_body_of_a_group,
        in_a_wait_for_all,
        in_a_wait_for_an_error,
        in_a_polling_wait,
        gathered_within_a_race,
    ],
)
def test_work_stops_although_a_task_beside_it_awaits_the_loss(loses, combine, step_s):
    async def program(manager, steps):
        async def train():
            try:
                await terminate(manager, held)
                with suppress(TimeoutError):  # Only a failing test waits this long.
                    async with asyncio.timeout(WAIT_TIMEOUT_S):
                        while True:  # noqa: ASYNC110 - each step wakes the task
                            await asyncio.sleep(step_s)
                steps.append("finished without its grant")
            except asyncio.CancelledError:
                steps.append("stopped")
                raise

        try:
            async with manager.acquire(cpu=1) as held:
                await combine(train, held.wait_lost)
        finally:
            await until(lambda: steps)

    assert loses(program) == ["stopped"]


def test_block_is_cancelled_although_its_watcher_is_cancelled_before_it_returns(loses):
    async def program(manager, _steps):
        async with manager.acquire(cpu=1) as held, asyncio.TaskGroup() as group:
            held._wait_lost = work_for_ever
            watcher = group.create_task(held.wait_lost())
            await terminate(manager, held)
            await until(lambda: held._guard._watchers)
            watcher.cancel()
            await work_for_ever()

    loses(program)


def test_block_is_cancelled_although_another_task_awaits_the_loss(loses):
    async def program(manager, _steps):
        async with manager.acquire(cpu=1) as held:
            watcher = asyncio.create_task(held.wait_lost())
            try:
                await terminate(manager, held)
                await work_for_ever()
            finally:
                await watcher

    loses(program)


def test_block_that_was_told_of_a_false_alarm_is_cancelled_for_a_later_loss(loses):
    async def program(manager, steps):
        async with manager.acquire(cpu=1, lease_ttl="1h") as held:
            (tracker,) = held._trackers
            call_soon = held._session.thread.loop.call_soon_threadsafe
            call_soon(tracker._on_unconfirmed, held.id)
            steps.append((await held.wait_lost()).code)
            call_soon(tracker.renew_now)
            await until(lambda: held.lost is None)
            await manager.list_nodes()
            await terminate(manager, held)
            await work_for_ever()

    assert loses(program) == ["LEASE_UNCONFIRMED"]


class Server:
    """Runs an ASGI call, and asks for the shutdown on SIGTERM."""

    def __init__(self, steps):
        self.steps = steps
        self.stopping = asyncio.Event()

    async def receive(self):
        await self.stopping.wait()

    def stop(self, *_):
        self.steps.append("SIGTERM")
        self.stopping.set()

    async def serve(self, context, kind="lifespan", *, handles_signals=True):
        async def application(scope, receive):
            async with context:
                await receive()
                self.steps.append(f"{scope['type']} ended")

        handler = signal.signal(signal.SIGTERM, self.stop if handles_signals else signal.SIG_IGN)
        try:
            await application({"type": kind}, self.receive)
        finally:
            signal.signal(signal.SIGTERM, handler)


@asynccontextmanager
async def holding(manager):
    async with manager.acquire(cpu=1, duration=0.2):
        yield


@asynccontextmanager
async def holding_blocking(_manager):
    with SyncResourceManager(data_dir="data") as blocking, blocking.acquire(cpu=1, duration=0.2):
        yield


@asynccontextmanager
async def starting(manager):
    async with manager.acquire(cpu=1, duration=0.2):
        await work_for_ever()
        yield


@pytest.mark.parametrize("context", [holding, holding_blocking])
def test_loss_in_a_lifespan_stops_the_server_before_the_block_ends(loses, context):
    steps = loses(lambda manager, steps: Server(steps).serve(context(manager)))
    assert steps == ["SIGTERM", "lifespan ended"]


@pytest.mark.parametrize(
    ("context", "options"),
    [(starting, {}), (holding, {"kind": "websocket"}), (holding, {"handles_signals": False})],
    ids=["startup", "request", "no handler"],
)
def test_any_other_loss_in_a_server_only_cancels_its_block(loses, context, options):
    assert loses(lambda manager, steps: Server(steps).serve(context(manager), **options)) == []


def test_blocking_blocks_leave_nothing_on_a_loop_that_does_not_run(run, tmp_path):
    async def cell():
        with SyncResourceManager(data_dir=tmp_path / "data") as manager:
            manager.register_node("box", {"cpu": 1})
            trackers = weakref.WeakSet()
            for _ in range(10):
                with manager.acquire(cpu=1) as held:
                    trackers.update(held._trackers)
            gc.collect()
            return len(trackers)

    assert run(cell()) <= 2


def test_lifespan_in_another_thread_is_not_that_of_the_process(run):
    async def application(scope, receive):
        await receive()

    async def test_client():
        task = asyncio.create_task(application({"type": "lifespan"}, Server([]).receive))
        await asyncio.sleep(0)
        try:
            return is_serving_lifespan(task)
        finally:
            task.cancel()

    handler = signal.signal(signal.SIGTERM, print)
    try:
        assert run(test_client())
        with ThreadPoolExecutor(1) as pool:
            assert not pool.submit(asyncio.run, test_client()).result()
    finally:
        signal.signal(signal.SIGTERM, handler)


def test_finished_task_is_no_lifespan(run):
    async def scenario():
        await (task := asyncio.create_task(asyncio.sleep(0)))
        handler = signal.signal(signal.SIGTERM, print)
        try:
            return is_serving_lifespan(task)
        finally:
            signal.signal(signal.SIGTERM, handler)

    assert not run(scenario())
