"""Leadership leaves a replica whose API is unreachable, and stays in every other case."""

import asyncio
import socket
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.raft.protocol.successors import Successors
from raftalloc.runtime.system import PortProbe
from raftalloc.server.transport import member_probe
from raftalloc.service.fsm.outage_meter import OutageMeter
from tests.raft.support.simulated import SimulatedCluster, writing
from tools.simulation.api_ports import SimForwarder, run_probes
from tools.simulation.faults import kinds
from tools.simulation.seed import simulate


@asynccontextmanager
async def probing(directory, size=3, *, old_followers=0):
    """Run a cluster with probes. An old follower has none, and so reports nothing."""
    blocked = set()
    outages = Mock()

    def block(receiver, *senders):
        blocked.update((sender, receiver) for sender in senders or cluster.ids)

    def start_probes(name):
        forwarder = SimForwarder(cluster.clock, lambda receiver: (name, receiver) not in blocked)
        return asyncio.create_task(
            run_probes(cluster.replicas[name], forwarder, AsyncMock(), outages)
        )

    async with writing(SimulatedCluster(directory, size)) as (cluster, _):
        leader = await cluster.leader()
        term = leader.term
        followers = cluster.others(leader)
        tasks = [start_probes(name) for name in (leader.replica_id, *followers[old_followers:])]
        await asyncio.sleep(1)
        yield SimpleNamespace(
            cluster=cluster,
            leader=leader.replica_id,
            followers=followers,
            block=block,
            heal=blocked.clear,
            unblock=lambda receiver: blocked.discard((leader.replica_id, receiver)),
            node=leader,
            outages=outages,
            credit=lambda: sum(call.args[0] for call in outages.record_unreachable.call_args_list),
            elections=lambda: leader.term - term,
            current_leader=lambda: leader.leader_id,
        )
        for task in tasks:
            assert task.cancel(), "a probe has failed"
        await asyncio.wait(tasks)


@pytest.mark.parametrize(("size", "old_followers"), [(3, 0), (5, 0), (5, 1)])
def test_blocked_leader_transfers_leadership_once(tmp_path, run_virtual, size, old_followers):
    async def scenario():
        async with probing(tmp_path, size, old_followers=old_followers) as site:
            site.block(site.leader)
            await asyncio.sleep(5)
            assert site.current_leader() in site.followers
            await asyncio.sleep(8)
            assert site.elections() == 1

    run_virtual(scenario())


@pytest.mark.parametrize("position", [0, 1])
def test_successor_has_a_reachable_api(tmp_path, run_virtual, position):
    async def scenario():
        async with probing(tmp_path) as site:
            site.block(site.leader)
            site.block(site.followers.pop(position))
            await asyncio.sleep(12)
            assert [site.current_leader()] == site.followers
            assert site.elections() == 1

    run_virtual(scenario())


def block_a_follower(site):
    site.block(site.followers[0])


def break_one_route(site):
    site.block(site.leader, site.followers[0])


def block_all(site):
    for name in site.cluster.ids:
        site.block(name)


def split_into_zones(site):
    """The leader reaches only a follower that would pass leadership back."""
    neighbour, *others = site.followers
    for name in (site.leader, neighbour):
        site.block(name, *others)
    for name in others:
        site.block(name, site.leader, neighbour)


@pytest.mark.parametrize(
    ("fault", "size"),
    [
        (block_a_follower, 3),
        (break_one_route, 2),
        (break_one_route, 3),
        (block_all, 3),
        (split_into_zones, 5),
    ],
)
def test_leader_stays_and_extends_no_lease(tmp_path, run_virtual, fault, size):
    async def scenario():
        async with probing(tmp_path, size) as site:
            fault(site)
            await asyncio.sleep(10)
            assert site.elections() == 0
            site.outages.record_unreachable.assert_not_called()

    run_virtual(scenario())


def test_overloaded_leader_stays(tmp_path, run_virtual, monkeypatch):
    async def scenario():
        async def answers(_forwarder, address, seconds):
            if address == site.leader:
                await asyncio.sleep(seconds)
            return address != site.leader

        async with probing(tmp_path) as site:
            monkeypatch.setattr(SimForwarder, "answers", answers)
            await asyncio.sleep(15)
            assert site.elections() == 0

    run_virtual(scenario())


def test_brief_outage_causes_no_election(tmp_path, run_virtual):
    async def scenario():
        async with probing(tmp_path) as site:
            site.block(site.leader)
            await asyncio.sleep(2)
            site.heal()
            await asyncio.sleep(6)
            assert site.elections() == 0

    run_virtual(scenario())


@pytest.mark.parametrize(("blocked", "elections"), [([0], 1), ([1], 1), ([0, 1], 0)])
def test_slow_disk_yields_only_to_a_reachable_api(tmp_path, run_virtual, blocked, elections):
    async def scenario():
        async with probing(tmp_path) as site:
            for position in blocked:
                site.block(site.followers[position])
            site.cluster.slow_disks(0.5, site.leader)
            await asyncio.sleep(20)
            assert site.elections() == elections

    run_virtual(scenario())


def test_time_without_a_successor_is_not_credited_later(tmp_path, run_virtual):
    async def scenario():
        async with probing(tmp_path) as site:
            block_all(site)
            await asyncio.sleep(15)
            site.unblock(site.followers[0])
            await asyncio.sleep(3)
            assert 8 <= site.credit() <= 9

    run_virtual(scenario())


def test_interrupted_reports_are_credited_once(tmp_path, run_virtual):
    async def scenario():
        async with probing(tmp_path) as site:
            for outages in [dict.fromkeys(site.followers, 2.0), {}] * 3:
                site.node.api_outages = outages.copy
                await asyncio.sleep(0.5)
            assert 2 <= site.credit() <= 5

    run_virtual(scenario())


def test_silent_member_does_not_delay_the_credit(tmp_path, run_virtual):
    async def scenario():
        async with probing(tmp_path) as site:
            site.block(site.leader)
            site.block(site.followers[0])
            await asyncio.sleep(2)
            assert site.credit() > 0

    run_virtual(scenario())


def test_failed_transfers_back_off(tmp_path, run_virtual, monkeypatch):
    async def scenario():
        async with probing(tmp_path) as site:
            site.node.transfer_leadership = AsyncMock(wraps=site.node.transfer_leadership)
            site.block(site.leader)
            await asyncio.sleep(36)
            assert site.node.transfer_leadership.call_count == 3

    monkeypatch.setattr(Successors, "request_campaign", lambda *_: False)
    run_virtual(scenario())


@pytest.mark.parametrize(("fault", "size"), [(block_all, 3), (break_one_route, 2)])
def test_leader_without_a_successor_warns_once(tmp_path, run_virtual, monkeypatch, fault, size):
    async def scenario():
        async with probing(tmp_path, size) as site:
            fault(site)
            await asyncio.sleep(8)

    log = Mock()
    monkeypatch.setattr(member_probe, "log", log)
    run_virtual(scenario())
    log.warning.assert_called_once()


def test_slow_disk_yields_if_all_api_ports_are_closed(tmp_path, run_virtual):
    async def scenario():
        async with probing(tmp_path) as site:
            block_all(site)
            site.cluster.slow_disks(0.5, site.leader)
            await asyncio.sleep(20)
            assert site.elections() == 1

    run_virtual(scenario())


@pytest.mark.parametrize("is_replaced", [True, False])
def test_only_an_added_member_must_prove_its_addresses(tmp_path, run_virtual, is_replaced):
    async def scenario():
        async with probing(tmp_path) as site:
            block_all(site)
            member = next(each for each in site.node.members if each.replica_id != site.leader)
            if is_replaced:
                await site.node.replace_member(member.replica_id)
            else:
                await site.node.remove_member(member.replica_id)
                await site.node.add_member(replace(member, raft="127.0.0.1:1"))
            await asyncio.sleep(3)
            assert all(each.is_voter for each in site.node.members) == is_replaced

    run_virtual(scenario())


def test_port_of_a_process_that_never_accepts_is_reachable(run):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert run(PortProbe().accepts_connections(*listener.getsockname(), 10))


def test_closed_port_is_unreachable(run):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        assert not run(PortProbe().accepts_connections(*reserved.getsockname(), 10))


def test_outage_counts_as_a_long_stall(tmp_path, run_virtual):
    async def scenario():
        async with probing(tmp_path) as site:
            meter = OutageMeter(SimpleNamespace(monotonic=float))
            meter.start()
            site.outages.record_unreachable = meter.record_unreachable
            site.block(site.leader)
            await asyncio.sleep(6)
            meter.mark()
            assert meter.has_long_stall
            assert 8_000 <= meter.uncompensated_ms <= 10_000

    run_virtual(scenario())


@pytest.mark.heavy
@pytest.mark.parametrize(("is_counted", "oracle"), [(True, ""), (False, "lease")])
def test_leases_survive_only_if_the_outage_is_counted(monkeypatch, is_counted, oracle):
    if not is_counted:
        monkeypatch.setattr(OutageMeter, "record_unreachable", Mock())
    assert simulate(1, allowed=(kinds.BLOCKED_API,), fault_seconds=10).oracle == oracle
