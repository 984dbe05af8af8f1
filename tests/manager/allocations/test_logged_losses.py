"""A grant that is taken from a program is logged once, unless the program learns of it in another way."""

import asyncio

import pytest

from raftalloc import AllocationLost, ResourceManager, ResourceRequest
from raftalloc.api.v1.allocator_pb2 import MigrateRequest
from raftalloc.client.handles.cleanup import build_release_request
from tests.manager.allocations.site import POD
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
        async with manager.acquire(cpu=1, agent_id=AGENT, cancel_on_loss=False, **options) as held:
            listed = await manager.allocations_of(AGENT, keep_alive=bool(held.expires_at))
            await preempt(manager, held)
            del listed

    (message,) = logged(program)
    assert "PREEMPTED" in message


def test_termination_is_logged_although_the_program_awaits_notices(logged):
    async def program(manager):
        held = await manager.acquire(cpu=1, agent_id=AGENT, on_notice=print)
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


@pytest.mark.parametrize("is_noticed", [True, False])
@pytest.mark.parametrize("options", [{}, {"lease_ttl": 0}, {"count": 2}])
def test_release_by_another_process_is_logged_once(on_site, caplog, options, is_noticed):
    async def scenario(site):
        async with await site.acquire(**options) as held:
            other_process = await site.start_process()
            for each in await other_process.allocations_of(POD, keep_alive=False):
                await each.release()
            if is_noticed:
                await until(lambda: all(each.lost for each in held.members))
                assert f"stop using allocation {held.id}" in caplog.text

    on_site(scenario)
    (message,) = [each for each in caplog.messages if " is lost" in each or " ended" in each]
    assert "RELEASED" in message or not is_noticed


def test_release_of_a_replacement_by_another_process_is_logged(on_site, caplog):
    async def scenario(site):
        held = await site.acquire()
        await site.harness.add_node("spare", cpu=1_000_000)
        await site.harness.admin.allocator.migrate(MigrateRequest(allocation_id=held.id))
        await held.wait_moved()
        await held.finish_move()
        other_process = await site.start_process()
        (replacement,) = await other_process.allocations_of(POD, keep_alive=False)
        await replacement.release()
        await until(lambda: held.lost)
        assert f"stop using allocation {replacement.id}" in caplog.text

    on_site(scenario)


async def awaits_loss(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT)
    await asyncio.gather(held.wait_lost(), preempt(manager, held))


async def receives_notice(manager):
    await preempt(manager, await manager.acquire(cpu=1, agent_id=AGENT, on_notice=print))


async def cancels_on_loss(manager):
    with pytest.raises(AllocationLost):  # noqa: PT012
        async with manager.acquire(cpu=1, agent_id=AGENT) as held:
            await manager.terminate(held.id, reason="test")
            await asyncio.Event().wait()


async def releases_through_another_handle(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT)
    await (await manager.allocations_of(AGENT))[0].release()
    await until(lambda: held.lost)


async def releases_through_another_handle_in_its_block(manager):
    async with manager.acquire(cpu=1, agent_id=AGENT, count=2) as held:
        await (await manager.allocations_of(AGENT))[0].release()
        await until(lambda: held.lost)


async def releases_a_handle_of_another_loop(manager):
    request = ResourceRequest(agent_id=AGENT, resources={"cpu": 1}, lease_ttl=30)
    held = await manager.allocate_resources(request)
    await (await manager.allocations_of(AGENT, keep_alive=False))[0].release()
    await until(lambda: held.lost)


async def releases_by_id(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT, count=2)
    first, second = (build_release_request(each._message) for each in held.members)
    await manager.client.allocator.release(first)
    await manager.client.allocator.release_many([second])
    await until(lambda: all(each.lost for each in held.members))


async def releases_a_replacement_through_another_handle(manager):
    held = await manager.acquire(cpu=1, agent_id=AGENT)
    await manager.register_node("spare", {"cpu": 2})
    await manager.migrate(held.id)
    await held.wait_moved()
    await held.finish_move()
    await (await manager.allocations_of(AGENT))[0].release()
    await until(lambda: held.lost)


@pytest.mark.parametrize(
    "program",
    [
        awaits_loss,
        receives_notice,
        cancels_on_loss,
        releases_through_another_handle,
        releases_through_another_handle_in_its_block,
        releases_a_handle_of_another_loop,
        releases_by_id,
        releases_a_replacement_through_another_handle,
    ],
)
def test_loss_that_the_program_handles_or_causes_is_not_logged(logged, program):
    assert logged(program) == []
