"""A withheld card returns to service by the reports of the agent or of the reporter of `up`."""

import asyncio

import pynvml
import pytest

from raftalloc.agent import card_share
from raftalloc.agent import node as node_agent
from raftalloc.agent.card_fill import describe_fill
from raftalloc.agent.card_monitor import CardMonitor
from raftalloc.agent.devices import measure_gpus
from raftalloc.agent.registration import register_this_machine
from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.model.fleet.cards import UNLISTED, CardProcess
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.card_reports import parse_fills
from tests.agent.card_reports import new_reporter, read_node, sends_report
from tests.agent.fake_nvml import Card
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse
from tools.support.waiting import WAIT_TIMEOUT_S

DETAILS = (
    (7, "/usr/bin/python3 train.py", 9_000),
    (8, "/usr/bin/Xorg", 12_000),
    (9, "chrome", 300),
)
DESKTOP = {"used_mib": 12_300, "graphics_pids": (8,)}


@pytest.mark.parametrize(
    ("values", "is_filled", "process_id"),
    [
        ({"used_mib": 300, "pids": (7,)}, False, 0),
        ({"used_mib": 12_000, "graphics_pids": (8,)}, False, 0),
        ({"used_mib": 70_000, "graphics_pids": (8,)}, True, 8),
        ({"used_mib": 21_000, "pids": (7,), "graphics_pids": (8,)}, True, 7),
        ({"used_mib": 70_000}, True, 0),
        ({"busy": 90, "pids": (7,)}, True, 7),
        (DESKTOP | {"pids": (9,)}, False, 0),
        (DESKTOP | {"pids": (9,), "busy": 90}, True, 9),
        (DESKTOP | {"pids": (10,)}, True, 10),
    ],
    ids=[
        "small context",
        "desktop",
        "renderer",
        "beside a desktop",
        "hidden",
        "computing",
        "desktop with a browser",
        "small job beside a desktop",
        "job of unknown size beside a desktop",
    ],
)
def test_work_fills_a_card_but_a_desktop_does_not(cards, values, is_filled, process_id):
    cards[:] = [Card("GPU-a", process_details=DETAILS, **values)]
    fill = describe_fill(0, *measure_gpus())
    assert (fill.units > 0, fill.process_id) == (is_filled, process_id)


def test_card_whose_memory_cannot_be_read_is_not_reported_free(manager, cards):
    cards[:] = [Card("GPU-a", used_mib=70_000, pids=(7,)), Card("GPU-b")]
    manager.run(register_this_machine(manager.client))
    cards[0].errors = {"MemoryInfo": pynvml.NVML_ERROR_UNKNOWN}
    node, monitor = read_node(manager), CardMonitor()

    async def describe():
        await monitor.measure()
        return monitor.describe(node)

    assert [fill.device for fill in manager.run(describe()).fills] == [1]


def test_process_name_is_cleaned_and_amounts_are_checked():
    fill = {"units": 5, "process_id": 7, "process_name": "\x1b[2J`a`\n" + "x" * 99}
    (parsed,) = parse_fills("fills", fleet_pb2.NodeUse(fills=[fill]))
    assert parsed.process == f"process 7 (?[2J?a??{'x' * 32})"
    with pytest.raises(InvalidRequest, match=r"fills\.units"):
        parse_fills("fills", fleet_pb2.NodeUse(fills=[{"units": 1001}]))


def until_device(manager, condition):
    async def poll():
        while True:
            nodes = await manager.client.fleet.list_nodes(fleet_pb2.ListNodesRequest())
            if condition(nodes.nodes[0].devices[0]):
                return
            await asyncio.sleep(0.02)

    manager.run(asyncio.wait_for(poll(), WAIT_TIMEOUT_S))


def test_reporter_frees_a_card_although_the_node_shows_an_agents_load(manager, cards):
    cards[:] = [Card("GPU-a", used_mib=70_000, pids=(7,))]
    node_id = manager.run(register_this_machine(manager.client))
    load = {"node_id": node_id, "shares": {"cpu": 900}, "busy_devices": [0], "fills": [{}]}
    request = fleet_pb2.HeartbeatRequest(node_ids=[node_id], measured=[load])
    manager.run(manager.client.fleet.heartbeat(request))
    until_device(manager, lambda device: device.busy)
    manager.terminate(manager.acquire(gpu=1, agent_id="a").id, reason="test")
    assert read_node(manager).devices[0].withheld == 1_000
    reporter = new_reporter()
    assert sends_report(manager, reporter).only_fills
    cards[0].used_mib, cards[0].pids = 0, ()
    manager.run(asyncio.sleep(0.05))
    assert sends_report(manager, reporter)
    until_device(manager, lambda device: not device.withheld)
    assert read_node(manager).measured["cpu"] == 900


def test_agent_reports_early_when_a_process_leaves(manager, cards, monkeypatch):
    monkeypatch.setattr(node_agent, "CARD_CHECK_S", 0.01)
    cards[:] = [Card("GPU-a", used_mib=70_000, pids=(7,))]
    agent = node_agent.NodeAgent(manager.client, sample_utilization=lambda *_: {})

    async def scenario():
        await agent.register()
        await agent._cards.measure()
        await agent._heartbeat()
        agent._monitoring = asyncio.create_task(agent._cards.run())
        cards[0].used_mib, cards[0].pids = 0, ()
        await asyncio.wait_for(agent._pause(3_600), WAIT_TIMEOUT_S)
        agent._monitoring.cancel()

    manager.run(scenario())
    assert agent._card_users
    assert not agent._list_card_users()


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"used_mib": 5}, "memory_mib"),
        ({"memory_mib": 8, "used_mib": -1}, "used_mib"),
        ({"memory_mib": 8, "processes": [{}]}, "processes.process_id"),
        ({"memory_mib": 8, "processes": [{"process_id": 1, "used_mib": -1}]}, "processes.used_mib"),
        ({"memory_mib": 8, "processes": [{"process_id": 1}] * 17}, "processes"),
    ],
)
def test_raw_reading_is_checked(values, field):
    with pytest.raises(InvalidRequest, match=f"fills.{field}"):
        parse_fills("fills", fleet_pb2.NodeUse(fills=[values]))


def test_reading_lists_the_largest_processes_and_sums_the_rest(cards):
    details = [(pid, "a`\n", 10 * pid) for pid in range(1, 21)]
    values = {"used_mib": 2_100, "pids": range(1, 20), "graphics_pids": (20,)}
    cards[:] = [Card("GPU-a", memory_mib=10_000, process_details=details, **values)]
    (fill,) = parse_fills("fills", fleet_pb2.NodeUse(fills=[describe_fill(0, *measure_gpus())]))
    assert [each.pid for each in fill.processes] == [UNLISTED, *range(5, 21)]
    assert fill.processes[0] == CardProcess(UNLISTED, 10)
    assert fill.processes[-1] == CardProcess(20, 20, only_draws=True, name="a??")


@pytest.mark.parametrize(
    ("values", "process_mib", "units"),
    [
        ({}, (1 << 44) - 2, [500, 0]),
        ({}, 10_001, [500, 0]),
        ({"used_mib": 1 << 43}, 4_000, [600, 400]),
        ({"memory_mib": 1 << 43}, 1 << 42, [1, 0]),
    ],
)
def test_impossible_size_does_not_spoil_the_report(cards, values, process_mib, units):
    values = {"memory_mib": 10_000, "used_mib": 5_000} | values
    cards[:] = [Card("GPU-a", pids=(7,), process_details=[(7, "a", process_mib)], **values)]
    (fill,) = parse_fills("fills", fleet_pb2.NodeUse(fills=[describe_fill(0, *measure_gpus())]))
    assert [each.units for each in fill.processes] == units


def test_impossible_size_is_not_charged_to_a_share(cards, monkeypatch):
    monkeypatch.setattr(card_share, "_is_confirmed", lambda _: True)
    cards[:] = [Card("GPU-a", pids=(7, 8), process_details=[(7, "a", 1 << 43), (8, "b", 500)])]
    assert card_share.measure_share((7, 8), "GPU-a", "0").used_mib == 500


def test_agent_takes_the_first_reading_when_it_registers(manager, cards):
    cards[:] = [Card("GPU-a", used_mib=20_000, pids=(7,), process_details=[(7, "ollama", 20_000)])]
    agent = node_agent.NodeAgent(manager.client, sample_utilization=lambda *_: {})
    manager.run(agent.start())
    try:
        until_device(manager, lambda device: device.busy)
        grant = manager.acquire(gpu=1, agent_id="a")
        cards[0].used_mib, cards[0].pids = 40_000, (7, 8)
        cards[0].process_details += [(8, "train", 20_000)]
        manager.terminate(grant.id, reason="test")
        until_device(manager, lambda device: device.process == "process 8 (train)")
        cards[0].used_mib, cards[0].pids = 20_000, (7,)
        until_device(manager, lambda device: not device.withheld)
    finally:
        manager.run(agent.stop())
