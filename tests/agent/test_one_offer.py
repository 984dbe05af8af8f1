"""A machine is offered once, and its allocated devices keep their cards."""

import asyncio
import os
import random  # noqa: TID251 - seeded

import pytest

from raftalloc import SyncResourceManager
from raftalloc.agent import host
from raftalloc.agent.node import NodeAgent
from raftalloc.agent.registration import register_this_machine
from raftalloc.api.gpu_cards import list_cards
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.fleet_pb2 import NodeMerge, RegisterNodeRequest
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.core.state.fleet.inventory import Fleet
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.server.machines.reports import fit_report
from raftalloc.server.servicers import fleet
from tests.agent.fake_nvml import Card
from tests.server.auth.support import run

ALL = ["GPU-aa", "GPU-ab", "GPU-c"]


@pytest.fixture(autouse=True)
def view(cards, monkeypatch):
    """Make the replica expect several programs. Return a function that sets this process's view."""
    monkeypatch.setattr(
        fleet, "fit_report", lambda *args, embedded: fit_report(*args, embedded=False)
    )
    system = os.uname()

    def change(visible="0,1,2,3", *, name="box", boot="1", cpus=4):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        monkeypatch.setattr(os, "uname", lambda: os.uname_result((system[0], name, *system[2:])))
        monkeypatch.setattr(host, "boot_id", lambda _: boot)
        monkeypatch.setattr(host, "usable_cpus", lambda: range(cpus))

    change()
    return change


async def agent(client, **options):
    reporter = NodeAgent(client, **options)
    await reporter.register()
    return reporter.node_id


def program(client, **options):
    return agent(client, source=NodeMerge.SOURCE_PROGRAM, **options)


def declare(client, node_id, **values):
    merge = NodeMerge(source=NodeMerge.SOURCE_OPERATOR)
    return client.fleet.register_node(RegisterNodeRequest(node_id=node_id, merge=merge, **values))


async def nodes(client):
    return [node async for node in client.fleet.list_all_nodes()]


async def offered(client):
    return {
        node.node_id: [card.cuda_name for card in list_cards(node)] for node in await nodes(client)
    }


async def take_gpu(client):
    request = AllocateRequest(agent_id="train-7d9f-x2", resources={"gpu": 1000})
    return next(iter((await client.allocator.allocate(request)).granted.allocations), None)


@pytest.mark.parametrize("offer", [register_this_machine, agent])
def test_program_never_changes_an_offered_machine(view, offer):
    async def scenario(harness):
        view("0,1")
        await offer(harness.admin)
        before = await nodes(harness.admin)
        for visible in ("", "1", "1,0", "0,1,2"):
            for name, node_id in (("box", ""), ("box", "mine"), ("renamed", "")):
                view(visible, name=name, cpus=1)
                assert await program(harness.admin, node_id=node_id) == "box"
                assert await nodes(harness.admin) == before

    run(scenario)


def test_programs_share_one_node_and_remove_nothing(view):
    async def scenario(harness):
        view("1")
        ids = await asyncio.gather(*(program(harness.admin, node_id=each) for each in "abc"))
        (node_id,) = set(ids)
        for visible in ("0", ""):
            view(visible)
            await program(harness.admin)
        assert await offered(harness.admin) == {node_id: ["GPU-ab", "GPU-aa"]}

    run(scenario)


@pytest.mark.parametrize("role", ["agent", "node"])
def test_program_of_another_principal_finds_the_node(view, role):
    async def scenario(harness):
        await register_this_machine(harness.admin)
        client = await harness.as_principal("ann", role, quota="vision" * (role == "agent"))
        view("")
        assert await program(client) == "box"
        assert await offered(harness.admin) == {"box": ALL}

    run(scenario)


def test_clone_with_the_same_host_name_is_another_machine(view, cards):
    async def scenario(harness):
        await register_this_machine(harness.admin)
        client = await harness.as_principal("clone", "node")
        cards[:] = [Card("GPU-x")]
        view(boot="2")
        with pytest.raises(Forbidden):
            await program(client)
        await agent(client, node_id="clone")
        assert await offered(harness.admin) == {"box": ALL, "clone": ["GPU-x"]}

    run(scenario)


@pytest.mark.parametrize(("visible", "boot"), [("0,1", "2"), ("", "1")])
def test_renamed_machine_keeps_its_node(view, visible, boot):
    async def scenario(harness):
        view(visible)
        await register_this_machine(harness.admin)
        view(visible, name="renamed", boot=boot)
        assert await register_this_machine(harness.admin) == "box"
        (node,) = await nodes(harness.admin)
        assert node.attributes["hostname"] == "renamed"

    run(scenario)


def test_second_node_cannot_repeat_the_machine_or_its_cards():
    async def scenario(harness):
        await register_this_machine(harness.admin)
        with pytest.raises(InvalidRequest, match="--node-id box"):
            await agent(harness.admin, node_id="again")
        with pytest.raises(InvalidRequest, match="already offers GPU 0"):
            await declare(harness.admin, "again", devices=["H100"], attributes={"hostname": "box"})
        await agent(harness.admin, node_id="part", capacity={"cpu": 1000})
        assert await offered(harness.admin) == {"box": ALL, "part": []}

    run(scenario)


def test_narrow_view_gives_each_declared_device_its_own_card(view):
    async def scenario(harness):
        await declare(harness.admin, "box", devices=["H100"] * 2)
        view("1")
        await program(harness.admin)
        assert await offered(harness.admin) == {"box": ["0", "GPU-ab"]}

    run(scenario)


def test_operator_cannot_change_an_allocated_card():
    async def scenario(harness):
        await declare(harness.admin, "box", devices=["H100"] * 2)
        held = await take_gpu(harness.admin)
        with pytest.raises(Rejected, match="another card"):
            await declare(harness.admin, "box", attributes={"gpu.indices": "1,0"})
        await harness.admin.allocator.release(build_release_request(held))
        await declare(harness.admin, "box", attributes={"gpu.indices": "1,0"})

    run(scenario)


def test_lost_card_is_dropped_around_an_allocated_one(cards):
    async def scenario(harness):
        await agent(harness.admin)
        first = await take_gpu(harness.admin)
        await take_gpu(harness.admin)
        await harness.admin.allocator.release(build_release_request(first))
        del cards[0]
        await agent(harness.admin)
        assert await offered(harness.admin) == {"box": ["GPU-c", "GPU-ab"]}

    run(scenario)


@pytest.mark.parametrize("offer", [register_this_machine, agent, program])
def test_no_sequence_of_reports_grants_a_card_twice(view, cards, offer):
    rng = random.Random(1)
    installed = list(cards)

    async def scenario(harness):
        client, held = harness.admin, {}
        await offer(client)
        for _ in range(30):
            cards[:] = rng.sample(installed, rng.choice((0, 1, 2, 3, 3)))
            view(rng.choice(("0,1,2", "0,1,2", "1", "1,0")), name=rng.choice(("box", "renamed")))
            await rng.choice((offer, program))(client)
            (names,) = (await offered(client)).values()
            assert [names[each.devices[0]] for each in held.values()] == list(held)
            if allocation := await take_gpu(client):
                assert names[allocation.devices[0]] not in held
                held[names[allocation.devices[0]]] = allocation
            while held and rng.random() < 0.4:
                await client.allocator.release(
                    build_release_request(held.pop(rng.choice(list(held))))
                )

    run(scenario)


def test_each_embedded_run_gets_its_node_id_and_the_cards(tmp_path):
    for node_id in ("worker-7d9f", "worker-x2k4"):
        with SyncResourceManager(data_dir=tmp_path) as manager:
            assert manager.start_resource_tracking(node_id=node_id) == node_id
            assert manager.run(offered_by(manager)) == {node_id: ALL}


async def offered_by(manager):
    return await offered(manager.client)


@pytest.mark.parametrize("offer", [agent, program])
def test_new_node_id_replaces_a_lost_node(monkeypatch, offer):
    async def scenario(harness):
        client = await harness.as_principal("box", "node")
        await offer(client)
        monkeypatch.setattr(Fleet, "is_lost", lambda *_: True)
        await offer(client, node_id="new")
        assert await offered(harness.admin) == {"new": ALL}

    run(scenario)


@pytest.mark.parametrize("obstacle", ["work", "settings", "owner"])
def test_lost_node_that_someone_needs_is_not_replaced(monkeypatch, obstacle):
    async def scenario(harness):
        client = harness.admin
        await agent(client)
        if obstacle == "work":
            await take_gpu(client)
        elif obstacle == "settings":
            await declare(client, "box", attributes={"rack": "1"})
        else:
            client = await harness.as_principal("other", "node")
        monkeypatch.setattr(Fleet, "is_lost", lambda *_: True)
        with pytest.raises(InvalidRequest, match="--node-id box"):
            await agent(client, node_id="new")

    run(scenario)


def test_programs_on_clones_without_gpus_keep_their_node_ids(view):
    async def scenario(harness):
        for node_id in ("first", "second"):
            view("", boot=node_id)
            assert await program(harness.admin, node_id=node_id) == node_id

    run(scenario)
