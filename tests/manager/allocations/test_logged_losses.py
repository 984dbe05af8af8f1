"""A grant that is taken from a program is logged once, unless the program learns of it in another way."""

import asyncio

import pytest

from raftalloc import AllocationLost, ResourceManager
from tools.support.waiting import until

AGENT = "jupyter-7d9f8b6c5-x2k4q"


@pytest.fixture
def logged(run, tmp_path, caplog):
    """Return a function that runs a program, and returns its warnings of a loss."""

    async def main(program):
        async with ResourceManager(data_dir=tmp_path) as manager:
            await manager.register_node("box", {"cpu": 2})
            await manager.set_queue(preemption="lower_priority", grace="2s", min_run=0)
            await program(manager)

    def run_program(program):
        run(main(program))
        return [each for each in caplog.messages if " is lost" in each or " ended" in each]

    return run_program


async def preempt(manager, held):
    async with manager.acquire(cpu=2, agent_id="urgent", priority="high", wait=True):
        await until(lambda: all(each.lost for each in held.members))


@pytest.mark.parametrize("options", [{}, {"lease_ttl": 0}, {"count": 2}])
def test_preemption_is_logged_once(logged, options):
    async def program(manager):
        async with manager.acquire(cpu=1, agent_id=AGENT, **options) as held:
            listed = await manager.allocations_of(AGENT, keep_alive=bool(held.expires_at))
            await preempt(manager, held)
            del listed

    (message,) = logged(program)
    assert "PREEMPTED" in message


def test_termination_is_logged_although_the_program_awaits_notices(logged):
    async def program(manager):
        async with manager.acquire(cpu=1, agent_id=AGENT, on_notice=print) as held:
            await manager.terminate(held.id, reason="test")
            await until(lambda: held.lost)

    (message,) = logged(program)
    assert "TERMINATED" in message


def test_preemption_is_logged_although_the_program_awaits_a_migration(logged):
    async def program(manager):
        held = await manager.acquire(cpu=1, agent_id=AGENT)
        moved = asyncio.create_task(held.wait_moved())
        await preempt(manager, held)
        moved.cancel()

    (message,) = logged(program)
    assert "PREEMPTED" in message


async def awaits_loss(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT)
    await asyncio.gather(held.wait_lost(), preempt(manager, held))


async def receives_notice(manager):
    await preempt(manager, await manager.acquire(cpu=1, agent_id=AGENT, on_notice=print))


async def cancels_on_loss(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT, cancel_on_loss=True)
    await preempt(manager, held)
    with pytest.raises(AllocationLost):
        async with held:
            await asyncio.Event().wait()


async def releases_through_another_handle(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT)
    await (await manager.allocations_of(AGENT))[0].release()
    await until(lambda: held.lost)


@pytest.mark.parametrize(
    "program", [awaits_loss, receives_notice, cancels_on_loss, releases_through_another_handle]
)
def test_loss_that_the_program_handles_or_causes_is_not_logged(logged, program):
    assert logged(program) == []
