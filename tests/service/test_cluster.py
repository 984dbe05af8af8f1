"""Complete replicas, from commands to stored events, on an in-memory network."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.core import invariants
from raftalloc.core.model.commands import CommandEnvelope, Origin
from raftalloc.errors import RaftallocError
from tests.service.support.cluster import CLOCK, Cluster
from tests.service.support.fakes import cpu_request, node

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run


def keyed(number: int) -> CommandEnvelope:
    return CommandEnvelope(cpu_request(f"agent_{number}", cpu=1), Origin(key=f"{number:032x}"))


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3, 5])
def test_replicas_agree_and_recover_after_a_restart(tmp_path: Path, run: Run, size: int):
    async def scenario() -> None:
        cluster = Cluster(tmp_path, size)
        await cluster.start()
        await cluster.submit(*(CommandEnvelope(node(f"n{number}")) for number in range(5)))
        for number in range(45):
            await cluster.submit(keyed(number))
        before = await cluster.digests()
        await cluster.stop()
        await cluster.start()
        await cluster.submit(keyed(0))
        index, *_ = await cluster.digests()
        state = (await cluster.leader()).engine.state
        assert index > before[0]
        assert state.live_count() == 45, "a retry after the restart must not be applied again"
        assert invariants.check(state) == []
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_leader_changes_neither_lose_nor_repeat_acknowledged_writes(tmp_path: Path, run: Run):
    acknowledged: dict[int, int] = {}

    async def caller(cluster: Cluster, first: int) -> None:
        for number in range(first, first + 60):
            result = await cluster.submit(keyed(number))
            assert result.outcomes[0].subject
            acknowledged[number] = result.outcomes[0].subject
            await CLOCK.sleep(0.005)

    async def scenario() -> None:
        cluster = Cluster(tmp_path, 3)
        await cluster.start()
        await cluster.submit(*(CommandEnvelope(node(f"n{number}")) for number in range(5)))
        callers = [asyncio.create_task(caller(cluster, first)) for first in (0, 1000, 2000)]
        for _ in range(3):
            await CLOCK.sleep(0.2)
            leader = await cluster.leader()
            await cluster.stop(leader.replica_id)
            await CLOCK.sleep(0.3)
            await cluster.start(leader.replica_id)
        await asyncio.gather(*callers)
        await cluster.digests()
        state = (await cluster.leader()).engine.state
        assert len(acknowledged) == 180
        assert len(set(acknowledged.values())) == 180
        assert sorted(state.allocations.rows) == sorted(acknowledged.values())
        assert invariants.check(state) == []
        assert all(member.fatal == [] for member in cluster.members.values())
        await cluster.stop()

    run(scenario(), timeout=60)


@pytest.mark.slow
def test_leases_survive_a_leader_change(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = Cluster(tmp_path, 3)
        await cluster.start()
        result = await cluster.submit(
            CommandEnvelope(node()), CommandEnvelope(cpu_request(lease_ttl_ms=400))
        )
        allocation = result.granted[1][0]
        first = await cluster.leader()
        await cluster.stop(first.replica_id)
        second = await cluster.leader()
        row = second.engine.state.allocations.row(allocation.allocation_id)
        assert row >= 0
        extension_ms = (
            second.engine.state.allocations.get(row, "expires_ms") - allocation.expires_ms
        )
        assert 20 <= extension_ms <= 2_000, "the extension should match the time without a leader"
        while second.engine.state.live_count():
            await CLOCK.sleep(0.01)
        await cluster.digests()
        await cluster.stop()

    run(scenario())


def test_event_store_without_its_journal_is_detected(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = Cluster(tmp_path, 1)
        await cluster.start()
        await cluster.submit(CommandEnvelope(node()))
        for number in range(5):
            await cluster.submit(keyed(number))
        await cluster.stop()
        for file in (tmp_path / "r0" / "raft").iterdir():
            file.unlink()  # Remove the journal and keep the events.
        await cluster.start()
        member = cluster.members["r0"]
        with pytest.raises(RaftallocError):
            await asyncio.wait_for(member.proposer.submit([keyed(9)]), 10)
        assert member.fatal != []
        await cluster.stop()

    run(scenario())
