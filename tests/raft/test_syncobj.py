"""The `Replica` interface on an in-memory network: proposals, reads, failover and configuration."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.errors import (
    ConfigError,
    DataDirectoryError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ReplicaFailed,
)
from tests.raft.support.replicas import TIMING, RaftCluster
from tests.raft.support.simulated import SimulatedCluster
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.raft.syncobj import Replica
    from tests.conftest import Run


@pytest.mark.parametrize("size", [1, 3, 5])
def test_every_replica_applies_the_same_entries_at_the_same_indices(
    tmp_path: Path, run_virtual: Run, size: int
):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, size)
        await cluster.start()
        leader = await cluster.leader()
        results = [await leader.propose(b"entry %d" % number) for number in range(5)]
        log = await cluster.converge()
        await cluster.stop()
        assert [entry for _, entry in log] == [b"entry %d" % number for number in range(5)]
        assert results == [(leader.replica_id, index) for index, _ in log]
        assert [index for index, _ in log] == sorted({index for index, _ in log})

    run_virtual(scenario())


def test_concurrent_proposals_are_applied_in_order(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        entries = [b"%d" % number for number in range(200)]
        await asyncio.gather(*(leader.propose(entry) for entry in entries))
        log = await cluster.converge()
        await cluster.stop()
        assert [entry for _, entry in log] == entries

    run_virtual(scenario())


def test_single_replica_applies_its_whole_log_at_startup(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 1)
        await cluster.start()
        for number in range(20):
            await cluster.replicas["a"].propose(b"%d" % number)
        before = list(cluster.applied["a"])
        await cluster.stop()
        await cluster.start()
        assert cluster.applied["a"] == before
        assert cluster.replicas["a"].is_leader
        await cluster.stop()

    run_virtual(scenario())


@pytest.mark.slow
def test_restarted_cluster_recovers_its_log(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        for number in range(20):
            await leader.propose(b"%d" % number)
        before = list(await cluster.converge())
        await cluster.stop()
        await cluster.start()
        await cluster.leader()
        assert await cluster.converge() == before
        await cluster.stop()

    run(scenario())


def test_failover_loses_no_entries(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        first = await cluster.leader()
        await first.propose(b"before")
        await cluster.stop(first.replica_id)
        second = await cluster.leader()
        await second.propose(b"after")
        log = await cluster.converge()
        assert [entry for _, entry in log] == [b"before", b"after"]
        await cluster.start(first.replica_id)
        assert await cluster.converge() == log
        await cluster.stop()

    run_virtual(scenario())


def test_follower_rejects_a_proposal_and_names_the_leader(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        follower = next(r for r in cluster.replicas.values() if r is not leader)
        await until(lambda: follower.leader_id == leader.replica_id)
        with pytest.raises(NotLeader) as raised:
            await follower.propose(b"x")
        assert raised.value.leader == leader.replica_id
        await cluster.stop()
        assert all(not log for log in cluster.applied.values())

    run_virtual(scenario())


def test_isolated_leader_steps_down_and_reports_unknown_outcome(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        cluster.network.isolate(leader.replica_id)
        cut_at = cluster.clock.monotonic()
        reading = asyncio.create_task(leader.read_index())
        with pytest.raises(OutcomeUnknown):
            await leader.propose(b"never")
        assert not leader.is_leader
        assert cluster.clock.monotonic() - cut_at < 2 * TIMING.election_max_ms / 1000
        with pytest.raises(NoLeader):
            await reading
        with pytest.raises(NoLeader):
            await leader.read_index()
        with pytest.raises(NoLeader):
            await leader.propose(b"not even taken")
        others = cluster.others(leader)
        new = await cluster.leader(others)
        await new.propose(b"kept")
        cluster.network.heal()
        log = await cluster.converge()
        await cluster.stop()
        assert [entry for _, entry in log] == [b"kept"]

    run_virtual(scenario())


def test_reads_see_acknowledged_writes_and_require_the_leader(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        for number in range(20):
            result = await leader.propose(b"%d" % number)
            assert isinstance(result, tuple)
            indices = await asyncio.gather(*(leader.read_index() for _ in range(10)))
            assert all(result[1] <= index <= leader.applied_index for index in indices)
        await cluster.converge()
        follower = next(
            replica
            for replica in cluster.replicas.values()
            if replica.leader_id and not replica.is_leader
        )
        with pytest.raises(NotLeader):
            await follower.read_index()
        await cluster.stop()
        with pytest.raises(NoLeader):
            await leader.read_index()

    run_virtual(scenario())


def test_single_replica_serves_reads(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 1)
        await cluster.start()
        await cluster.replicas["a"].propose(b"x")
        assert await cluster.replicas["a"].read_index() == cluster.replicas["a"].applied_index
        await cluster.stop()

    run_virtual(scenario())


def test_exception_in_apply_stops_the_replica_permanently(tmp_path: Path, run_virtual: Run):
    calls = []

    def fail(replica_id: str, index: int, entry: bytes) -> None:
        if entry == b"bad":
            calls.append(index)
            raise AssertionError("a bug")

    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 1)
        cluster.on_apply = fail
        await cluster.start()
        replica = cluster.replicas["a"]
        await replica.propose(b"good")
        with pytest.raises(ReplicaFailed, match="a bug"):
            await replica.propose(b"bad")
        await asyncio.sleep(0.05)
        with pytest.raises(ReplicaFailed):
            await replica.propose(b"good")
        assert not replica.is_leader
        assert [name for name, _ in cluster.fatal] == ["a"]
        await cluster.stop()

    run_virtual(scenario())
    assert len(calls) == 1, "it must not be tried again"


def test_leadership_transfers_to_the_chosen_replica(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"x")
        chosen = cluster.others(leader)[0]
        assert await leader.transfer_leadership(chosen) == chosen
        assert (await cluster.leader()).replica_id == chosen
        await cluster.stop()

    run_virtual(scenario())


async def _transfer_error(replica: Replica, to_replica_id: str) -> str:
    with pytest.raises(InvalidRequest) as raised:
        await replica.transfer_leadership(to_replica_id)
    assert raised.value.field == "to_replica_id"
    return str(raised.value)


def test_transfer_target_must_be_another_voter(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        alone = SimulatedCluster(tmp_path / "one", 1)
        await alone.start()
        assert "no other voter" in await _transfer_error(alone.replicas["a"], "")
        await alone.stop()
        cluster = SimulatedCluster(tmp_path / "three", 3)
        await cluster.start()
        leader = await cluster.leader()
        assert "use one of" in await _transfer_error(leader, "z")
        assert "use one of" in await _transfer_error(leader, leader.replica_id)
        await cluster.stop()

    run_virtual(scenario())


def test_heartbeats_carry_cluster_time(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        followers = cluster.others(leader)
        await until(lambda: all(4711 in cluster.received_times[name] for name in followers))
        await cluster.stop()

    run_virtual(scenario())


@pytest.mark.slow
def test_oversized_entry_is_rejected_and_the_next_accepted(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        with pytest.raises(InvalidRequest, match="8388609 bytes"):
            await leader.propose(b"x" * ((8 << 20) + 1))
        await leader.propose(b"x" * (8 << 20))
        assert len(await cluster.converge()) == 1
        await cluster.stop()

    run_virtual(scenario())


def test_corrupt_journal_is_refused(tmp_path: Path, run: Run):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 1)
        await cluster.start()
        for number in range(3):
            await cluster.replicas["a"].propose(b"entry %d" % number)
        await cluster.stop()
        (path,) = (tmp_path / "a").glob("*.wal")
        data = bytearray(path.read_bytes())
        data[data.index(b"entry 1")] ^= 0x40
        path.write_bytes(bytes(data))
        with pytest.raises(DataDirectoryError, match=r"\.wal: offset \d+: corrupt batch"):
            await cluster.start()

    run(scenario())


@pytest.mark.parametrize(
    ("host", "message"),
    [
        ("10.0.0.1", "loopback"),
        ("0.0.0.0", "wildcard or multicast"),
        ("replica.example.com", "TLS is required"),
        ("not a name", "is invalid"),
    ],
)
def test_non_loopback_address_requires_tls(tmp_path: Path, host: str, message: str):
    cluster = RaftCluster(tmp_path, 3, ports=[1, 2, 3], tls=False)
    cluster.peers["b"] = (host, 2)
    with pytest.raises(ConfigError, match=message):
        cluster.build_replica("a")


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "224.0.0.1"])
def test_wildcard_and_multicast_addresses_are_refused(tmp_path: Path, host: str):
    cluster = RaftCluster(tmp_path, 3, ports=[1, 2, 3])
    cluster.peers["b"] = ("10.0.0.1", 2)
    cluster.build_replica("a")
    cluster.peers["b"] = (host, 2)
    with pytest.raises(ConfigError, match="an address that the other replicas can connect to"):
        cluster.build_replica("a")


def test_duplicate_addresses_are_refused(tmp_path: Path):
    cluster = RaftCluster(tmp_path, 3, ports=[1, 2, 2])
    with pytest.raises(ConfigError, match="same Raft address"):
        cluster.build_replica("a")


def test_a_replica_that_is_not_a_member_is_refused(tmp_path: Path):
    cluster = RaftCluster(tmp_path, 3)
    del cluster.peers["a"]
    with pytest.raises(ConfigError, match="not among the members"):
        cluster.build_replica("a")
