"""Long steps pause for the event loop, but stay atomic for other gated code."""

import asyncio
import contextvars
import weakref

import pytest

from raftalloc.core import work
from raftalloc.runtime.memory import gc_paused
from raftalloc.service.fsm.gate import Gate
from tests.service.support.fakes import Replica, cpu_request, entry_of, node


@pytest.fixture
def gate():
    return Gate(budget=100)


async def write(trace, name, count):
    for _ in work.counted(range(count), 10):
        trace.append(name)


def test_steps_keep_their_order_and_share_the_budget_of_an_iteration(gate, run):
    async def scenario():
        trace, tasks, sizes = [], [], [200] + [3] * 100
        for name, size in enumerate(sizes):
            tasks.append(asyncio.create_task(gate.run(write, trace, name, size)))
        while not all(task.done() for task in tasks):
            before = len(trace)
            await asyncio.sleep(0)
            assert len(trace) - before <= 22  # A budget may be refilled once in between.
        assert trace == [name for name, size in enumerate(sizes) for _ in range(size)]

    run(scenario())


def test_result_of_a_paused_call_is_freed_without_garbage_collection(gate, run):
    async def scenario():
        result = weakref.ref(await gate.call(set, work.counted(range(50), 10)))
        await asyncio.sleep(0)
        assert result() is None

    with gc_paused():
        run(scenario())


def test_cancellation_waits_for_the_end_of_a_step(gate, run):
    trace = []

    async def handler(name):
        try:
            await write(trace, name, 50)
            await asyncio.Event().wait()
        finally:
            trace.append("cleanup")

    async def scenario():
        tasks = [asyncio.create_task(gate.run(handler, name)) for name in ("paused", "waiting")]
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert all(task.cancelled() for task in tasks)
        assert trace == ["paused"] * 50 + ["cleanup"]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await gate.run(handler, "late")
        assert gate.call(int, "7") == 7

    run(scenario())


def test_an_error_after_a_pause_reaches_the_caller_and_opens_the_gate(gate, run):
    caller = contextvars.ContextVar("caller")

    def fail():
        work.spend(1000)
        raise KeyError(caller.get())

    async def scenario():
        caller.set("first")
        failing = gate.call(fail)
        queued = gate.call(str, "second")
        with pytest.raises(KeyError, match="first"):
            await failing
        assert await queued == "second"

    run(scenario())


def test_a_half_applied_entry_is_invisible_and_decides_the_same(gate, run):
    async def scenario():
        # The small budget forces a pause even if an earlier test has loaded the fast path.
        replica, reference = await Replica(gate=gate).open(), await Replica().open()
        engine, entry = replica.engine, entry_of(node(cpu=400), cpu_request(count=400))
        applying = engine.gate.call(engine.apply, 3, entry)
        assert (engine.index, replica.applied) == (0, [])
        with pytest.raises(RuntimeError, match="outside the gate"):
            engine.state.live_count()
        live, snapshot = await asyncio.gather(
            engine.gate.call(lambda: engine.state.live_count()), engine.snapshot()
        )
        assert (live, snapshot[0], (await applying).index) == (400, 3, 3)
        reference.engine.apply(3, entry)
        assert engine.digests() == reference.engine.digests()
        await replica.close()
        await reference.close()

    run(scenario())
