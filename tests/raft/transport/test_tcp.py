"""TCP connections between members: bad input, timeouts, reconnection and certificate rotation."""

import asyncio
import struct
from typing import TYPE_CHECKING

import msgpack
import pytest

from raftalloc.raft.syncobj import Replica
from raftalloc.raft.transport import connection
from tests.raft.support.endpoints import connected_peers
from tests.raft.support.replicas import RaftCluster
from tests.raft.support.untrusted_peers import HUGE_LENGTHS, RawPeer, client_context, frame, hello
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.raft.transport.tcp import TcpTransport
    from tests.conftest import Ports, Run


async def connect_as_c(cluster: RaftCluster) -> RawPeer:
    """Connect to replica a with the certificate of member c, which is stopped."""
    assert cluster.authority is not None
    member = await RawPeer.connect(cluster, "a", client_context(cluster.authority.replica("c")))
    await member.send(hello())
    greeting = await member.read_frame()
    assert (greeting["type"], greeting["from"], greeting["to"]) == ("hello", "a", "c")
    return member


def transport_of(replica: Replica) -> TcpTransport:
    transport: TcpTransport = replica._core.gate._transport  # type: ignore[union-attr]  # the replica is running
    return transport


GARBAGE = [
    (b"\xc1" * 50, "malformed"),
    (b"\x91" * 100_000, "malformed"),
    (b"", "malformed"),
    (msgpack.packb([1, 2]), "malformed"),
    (msgpack.packb({"type": "apply_command", "command": b"x"}), "unknown_kind"),
    (msgpack.packb({"type": "request_vote", "term": "9"}), "bad_field"),
    (msgpack.packb({"type": "append_entries", "term": 1, "entries": [b"abc", []]}), "malformed"),
]


@pytest.mark.slow
def test_malformed_messages_are_counted_and_keep_the_connection(
    tmp_path: Path, run: Run, free_ports: Ports
):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start_without("c")
        leader = await cluster.leader()
        member = await connect_as_c(cluster)
        for head, reason in GARBAGE:
            cluster.counters.clear()
            for _ in range(3):
                await member.send(frame(head))
            await until(lambda reason=reason: cluster.counters["a", "dropped", reason] == 3)
            assert "c" in connected_peers(transport_of(cluster.replicas["a"]))
        await leader.propose(b"still here")
        await member.close()
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("lengths", [HUGE_LENGTHS, struct.pack(">II", (1 << 20) + 1, 0)])
def test_oversized_frame_closes_the_connection(
    lengths: bytes, tmp_path: Path, run: Run, free_ports: Ports
):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start_without("c")
        leader = await cluster.leader()
        member = await connect_as_c(cluster)
        await member.send(lengths)
        await member.read_until_closed()
        assert cluster.counters["a", "lost", "too_large"] == 1
        assert "c" not in connected_peers(transport_of(cluster.replicas["a"]))
        await leader.propose(b"still here")
        await member.close()
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())


@pytest.mark.slow
def test_new_connection_replaces_the_old_one(tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start_without("c")
        await cluster.leader()
        old = await connect_as_c(cluster)
        new = await connect_as_c(cluster)
        await until(lambda: cluster.counters["a", "lost", "replaced"] == 1)
        term = cluster.replicas["a"].term
        vote = {"type": "request_vote", "last_log_index": 0, "last_log_term": 0}
        await old.send(frame({**vote, "term": term + 100}))
        await old.read_until_closed()
        assert cluster.replicas["a"].term < term + 100
        await new.send(frame({**vote, "term": term + 50}))
        await until(lambda: cluster.replicas["a"].term >= term + 50)
        await old.close()
        await new.close()
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_member_that_does_not_read_is_disconnected_with_bounded_memory(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(connection, "QUEUE_BYTES_MAX", 1 << 20)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start_without("c")
        leader = await cluster.leader()
        port = cluster.peers[leader.replica_id][1]
        assert cluster.authority is not None
        _, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client_context(cluster.authority.replica("c")), limit=1 << 10
        )
        writer.write(hello(to=leader.replica_id))
        writer.transport.pause_reading()  # type: ignore[attr-defined]  # socket transports have it
        await until(lambda: "c" in connected_peers(transport_of(leader)))
        transport = transport_of(leader)
        heartbeat = {"type": "append_entries", "term": leader.term, "commit_index": 0}
        heartbeat |= {"prevLogIdx": 1, "prevLogTerm": 0}
        sent = 0
        while transport.send(
            transport._nodes["c"], {**heartbeat, "entries": [(b"x" * (1 << 20), 2, sent)]}
        ):
            sent += 1
            assert transport.unsent(transport._nodes["c"]) < 3 << 20
            await asyncio.sleep(0)
        assert cluster.counters[leader.replica_id, "lost", "queue_full"] == 1
        writer.transport.abort()
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())


@pytest.mark.slow
def test_silent_member_is_disconnected(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(connection, "IDLE_TIMEOUT_SECONDS", 1.0)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start_without("c")
        leader = await cluster.leader()
        member = await connect_as_c(cluster)
        await until(lambda: cluster.counters["a", "lost", "silent"] == 1)
        await leader.propose(b"still here")
        await member.close()
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_pings_keep_idle_connections_open(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(connection, "PING_SECONDS", 0.1)  # Leaves room for a pause of the process.

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start()
        await cluster.leader()
        await until(
            lambda: all(
                len(connected_peers(transport_of(r))) == 2 for r in cluster.replicas.values()
            )
        )
        await asyncio.sleep(connection.IDLE_TIMEOUT_SECONDS + 1.5)
        assert not any(kind == "lost" for _, kind, _ in cluster.counters), cluster.counters
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_restarted_member_reconnects(tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        await cluster.start()
        await cluster.leader()
        await until(lambda: len(connected_peers(transport_of(cluster.replicas["a"]))) == 2)
        await cluster.stop("c")
        await until(lambda: connected_peers(transport_of(cluster.replicas["a"])) == ("b",))
        await cluster.start("c")
        await until(lambda: len(connected_peers(transport_of(cluster.replicas["c"]))) == 2)
        assert set(connected_peers(transport_of(cluster.replicas["c"]))) == {"a", "b"}
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_replica_with_another_ca_is_refused_and_both_sides_count_it(
    tmp_path: Path, run: Run, free_ports: Ports
):
    async def scenario() -> None:
        ports = free_ports(3)
        cluster = RaftCluster(tmp_path / "ours", 3, ports)
        others = RaftCluster(tmp_path / "theirs", 3, ports)
        await cluster.start_without("c")
        leader = await cluster.leader()
        await others.start("c")
        await until(lambda: cluster.counters["a", "refused", "other_ca"] > 0)
        await until(lambda: others.counters["c", "refused", "refused_by_peer"] > 0)
        assert connected_peers(transport_of(others.replicas["c"])) == ()
        await leader.propose(b"without it")
        await others.stop()
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_hello_checks_the_cluster_id_without_tls(tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3), tls=False)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"plain")
        peer = await RawPeer.connect(cluster, "a", None)
        await peer.send(hello(cluster_id="others"))
        assert await peer.read_until_closed() == b""
        assert cluster.counters["a", "refused", "other_cluster"] == 1
        await peer.close()
        await cluster.converge()
        await cluster.stop()

    run(scenario())


@pytest.mark.slow
def test_new_connections_use_rotated_certificates(tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        authority = cluster.authority
        assert authority is not None
        await cluster.start()
        await (await cluster.leader()).propose(b"old")
        # Trust a new CA beside the old one, then reissue every certificate.
        authority.renew_ca()
        for name in cluster.ids:
            authority.reissue(name)
        await (await cluster.leader()).propose(b"between")
        await cluster.stop("c")
        await cluster.start("c")
        await cluster.converge()
        # Drop the old CA. Its certificates are now refused.
        authority.trust_only_new()
        await cluster.stop("b")
        await cluster.start("b")
        log = await cluster.converge()
        assert [entry for _, entry in log] == [b"old", b"between"]
        old = client_context(authority.of_old_ca("c"))
        member = await RawPeer.connect(cluster, "a", old)
        await member.send(hello())
        assert await member.read_until_closed() == b""
        assert cluster.counters["a", "refused", "other_ca"] == 1
        await member.close()
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())


@pytest.mark.slow
def test_half_written_ca_bundle_is_ignored(tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        authority = cluster.authority
        assert authority is not None
        await cluster.start()
        await (await cluster.leader()).propose(b"old")
        whole = authority.bundle.read_bytes()
        authority.bundle.write_bytes(whole[: len(whole) // 2])
        connection_to_b = transport_of(cluster.replicas["a"])._established["b"]
        connection_to_b.close("closed", "by the test")
        await until(
            lambda: (
                transport_of(cluster.replicas["a"])._established.get("b")
                not in (None, connection_to_b)
            )
        )
        authority.bundle.write_bytes(whole)
        await (await cluster.leader()).propose(b"new")
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())
