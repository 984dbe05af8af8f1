"""Handles name the physical cards, and placement avoids those that an outside process is using."""

import asyncio
import os

import pytest

from raftalloc import SyncResourceManager
from raftalloc.agent import node as node_agent
from raftalloc.api.v1.fleet_pb2 import ListNodesRequest
from raftalloc.service.leader import heartbeats
from tests.agent.fake_nvml import Card
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse
from tools.support.waiting import WAIT_TIMEOUT_S

UUIDS = [f"GPU-{index:036}" for index in range(16)]


@pytest.fixture
def manager(cards, tmp_path, monkeypatch):
    cards[:] = map(Card, UUIDS)
    monkeypatch.setattr(node_agent, "heartbeat_interval", lambda _: 0.05)
    monkeypatch.setattr(heartbeats, "FLUSH_INTERVAL_SECONDS", 0.05)
    with SyncResourceManager(data_dir=tmp_path / "data") as manager:
        yield manager


def until_busy(manager, expected):
    async def poll():
        while True:
            (node,) = (await manager.client.fleet.list_nodes(ListNodesRequest())).nodes
            if [device.busy for device in node.devices] == expected:
                return
            await asyncio.sleep(0.02)

    manager.run(asyncio.wait_for(poll(), WAIT_TIMEOUT_S))


def test_handle_names_the_offered_cards(manager, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(2, 16))))
    manager.start_resource_tracking()
    first = manager.acquire(gpu=1, agent_id="a")
    assert first.devices == (0,)
    assert [card.index for card in first.gpus] == ["2"]
    assert first.cuda_visible_devices == UUIDS[2]
    assert manager.acquire(gpu=13, agent_id="b").cuda_visible_devices == ",".join(UUIDS[3:])
    assert manager.allocations_of("a")[0].gpus == first.gpus


def test_local_request_follows_the_tracked_node_after_a_rename(manager, monkeypatch):
    node_id = manager.start_resource_tracking()
    system = os.uname()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((system[0], "renamed", *system[2:])))
    assert manager.acquire(gpu=1, agent_id="a", local=True).node_id == node_id
    manager.stop_resource_tracking()
    assert manager.start_resource_tracking() == node_id
    assert manager.acquire(gpu=1, agent_id="a", local=True).cuda_visible_devices == UUIDS[1]


def test_cards_follow_a_resize_and_a_migration(manager):
    manager.register_node("old", {"cpu": 1}, devices=["T4"], attributes={"gpu.indices": "5"})
    allocation = manager.acquire(cpu=1, agent_id="a")
    assert allocation.cuda_visible_devices == ""
    allocation.resize({"cpu": 1, "gpu": 1})
    assert allocation.cuda_visible_devices == "5"
    manager.register_node("new", {"cpu": 1}, devices=["T4"], attributes={"gpu.indices": "7"})
    manager.migrate(allocation.id)
    allocation.wait_moved()
    assert allocation.cuda_visible_devices == "7"


@pytest.mark.slow
def test_busy_card_is_granted_last_with_a_warning(manager, cards, caplog):
    cards[:] = [
        Card("GPU-a", used_mib=78_000),
        Card("GPU-b", busy=100),
        Card("GPU-c", used_mib=300),
    ]
    manager.start_resource_tracking()
    until_busy(manager, [True, True, False])
    assert manager.acquire(gpu=1, agent_id="a").cuda_visible_devices == "GPU-c"
    assert "without an allocation" not in caplog.text
    with pytest.MonkeyPatch.context() as patch:
        # The next report would clear the mark before the client has read it.
        patch.setattr(heartbeats.LoadReports, "record", lambda *_: None)
        assert manager.acquire(gpu=1, agent_id="a").cuda_visible_devices == "GPU-a"
    assert "has GPU 0 of node" in caplog.text
    until_busy(manager, [False, True, False])  # The allocation now explains the use of card 0.
    cards[1].busy = 0
    until_busy(manager, [False, False, False])
