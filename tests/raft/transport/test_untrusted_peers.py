"""Untrusted peers are refused and counted at little cost, while the cluster keeps committing."""

import asyncio
import contextlib
import pickle
import socket
from collections import Counter
from typing import TYPE_CHECKING

import pytest

from raftalloc.raft.config import Timing
from raftalloc.raft.transport import connection
from raftalloc.raft.transport.accept_limits import BURST, PER_SECOND
from raftalloc.security.certificates import create_ca
from raftalloc.security.contexts import TlsContexts
from raftalloc.security.names import CLIENT, REPLICA, Identity
from tests.raft.support.replicas import CLOCK, RaftCluster
from tests.raft.support.untrusted_peers import (
    HUGE_LENGTHS,
    RawPeer,
    client_context,
    frame,
    hello,
    send_and_read,
)
from tools.support.certificates import now_s
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable
    from pathlib import Path

    from raftalloc.security.files import TlsFiles
    from tests.conftest import Ports, Run

PATIENT_TIMING = Timing(heartbeat_ms=30, election_min_ms=2_000, election_max_ms=4_000)
"""The first leader must stay, even if the test's process is paused."""


@contextlib.asynccontextmanager
async def committing(cluster: RaftCluster) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Run the cluster under continuous writes, and yield a function that awaits five more."""
    await cluster.start(timing=PATIENT_TIMING)
    leader = await cluster.leader()
    commits = 0

    async def write() -> None:
        nonlocal commits
        while True:
            await leader.propose(b"%d" % commits)
            commits += 1
            await asyncio.sleep(0.001)

    async def more_commits() -> None:
        wanted = commits + 5
        await until(lambda: commits >= wanted or writer.done())

    writer = asyncio.create_task(write())
    try:
        await until(lambda: commits)
        yield more_commits
        await more_commits()
    finally:
        writer.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writer
        await cluster.stop()
    assert cluster.fatal == []


def certificate_for(cluster: RaftCluster, credential: str) -> TlsFiles | None:
    """Return the certificate files for a kind of invalid credential, or for a replica id."""
    authority = cluster.authority
    assert authority is not None
    match credential:
        case "no certificate":
            return None
        case "other CA":
            ca = create_ca("tests", now_s=now_s(), days=1)
            return authority.files(Identity("tests", REPLICA, "c"), "forged", ca=ca)
        case "expired":
            issued_s = now_s() - 10 * 86_400
            identity = Identity("tests", REPLICA, "c")
            return authority.files(identity, "expired", issued_s=issued_s, days=2)
        case "not yet valid":
            return authority.files(
                Identity("tests", REPLICA, "c"), "early", issued_s=now_s() + 86_400
            )
        case "other cluster":
            return authority.files(Identity("others", REPLICA, "c"), "other-group")
        case "client c":
            return authority.files(Identity("tests", CLIENT, "c"), "client-c")
    return authority.replica(credential)


INVALID_PEERS = [
    ("no certificate", hello(), "no_certificate"),
    ("other CA", hello(), "other_ca"),
    ("expired", hello(), "expired"),
    ("not yet valid", hello(), "expired"),
    ("client c", hello(), "not_a_replica"),
    ("other cluster", hello(), "other_cluster"),
    ("b", hello(), "other_name"),
    ("c", hello(cluster_id="others"), "other_cluster"),
    ("c", hello(to="b"), "other_name"),
    ("c", hello(term=10**9), "other_restore"),
    ("c", hello(version=99, oldest=98), "other_version"),
    ("c", hello(version="1"), "bad_field"),
    ("c", HUGE_LENGTHS, "too_large"),
    ("c", frame(b"x" * 2_000), "too_large"),
    ("c", frame({"type": "ping"}), "no_hello"),
    (
        "c",
        frame({"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 9}),
        "no_hello",
    ),
    ("c", frame(b"\x91" * 1_000), "malformed"),
    ("c", frame(b"\xff" * 40), "malformed"),
    ("c", frame(pickle.dumps(print)), "malformed"),
]
"""Each peer's credential, the first bytes that it sends, and the reason for refusing it."""


@pytest.mark.slow
def test_invalid_peers_get_no_response_and_are_counted(tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster):
            for credential, data, reason in INVALID_PEERS:
                cluster.counters.clear()
                tls = client_context(certificate_for(cluster, credential))
                received = await send_and_read(cluster, "a", tls, data)
                assert received == b"", (credential, reason)
                assert cluster.counters["a", "refused", reason] == 1, (credential, reason)

    run(scenario())


@pytest.mark.slow
def test_non_member_cannot_depose_the_leader_or_read_the_log(
    tmp_path: Path, run: Run, free_ports: Ports
):
    """A removed replica still has a valid certificate."""
    last = {"last_log_index": 9_999, "last_log_term": 98}
    claims: tuple[dict[str, object], ...] = (
        {"type": "pre_vote", "term": 99, **last},
        {"type": "request_vote", "term": 99, **last},
        {"type": "timeout_now", "term": 99},
        {"type": "gossip", "term": 99, "gossip": b"rubbish"},
        {"type": "next_node_idx", "term": 99, "next_node_idx": 2, "reset": True, "success": False},
    )

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster):
            leader = await cluster.leader()
            term = leader.term
            for name in cluster.ids:
                peer = await RawPeer.connect(
                    cluster, name, client_context(certificate_for(cluster, "d"))
                )
                await peer.send(hello(**{"from": "d", "to": name}))
                assert (await peer.read_frame())["type"] == "hello"
                for _ in range(20):
                    await peer.send(b"".join(frame(claim) for claim in claims))
                    response = await peer.read_frame()
                    assert (response["type"], response["granted"]) == ("pre_vote_answer", False)
                await peer.close()
            assert (leader.is_leader, leader.term) == (True, term)
            assert {replica.term for replica in cluster.replicas.values()} == {term}

    run(scenario())


@pytest.mark.slow
def test_a_recorded_connection_cannot_be_replayed(tmp_path: Path, run: Run, free_ports: Ports):
    async def record(cluster: RaftCluster) -> bytes:
        """Connect as replica d until the hellos are exchanged, and return the bytes sent."""
        assert cluster.authority is not None
        channel = TlsContexts(cluster.authority.replica("d")).new_channel(server=False)
        peer = await RawPeer.connect(cluster, "a", None)
        await peer.send(first := channel.start_handshake())
        while not channel.is_open:
            channel.receive(memoryview(await peer.reader.read(1 << 16)))
        second = channel.take_outgoing() + channel.encrypt(hello(**{"from": "d"}))
        await peer.send(second)
        assert b"hello" in b"".join(channel.receive(memoryview(await peer.reader.read(1 << 16))))
        await peer.close()
        return first + second

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster):
            await send_and_read(cluster, "a", None, await record(cluster))
            assert cluster.counters["a", "refused", "tls"] == 1, cluster.counters

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", bytes(range(256)) * 40, hello()])
def test_non_tls_connections_are_closed(data: bytes, tmp_path: Path, run: Run, free_ports: Ports):
    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster):
            received = await send_and_read(cluster, "a", None, data)
            assert len(received) < 16, "at most a TLS alert"
            refused = sum(n for (_, kind, _), n in cluster.counters.items() if kind == "refused")
            assert refused >= 1, cluster.counters

    run(scenario())


@pytest.mark.slow
def test_incomplete_handshakes_time_out(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(connection, "HANDSHAKE_SECONDS", 0.5)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster):
            tls = client_context(certificate_for(cluster, "c"))
            received = await asyncio.gather(
                send_and_read(cluster, "a", None, b""),
                send_and_read(cluster, "a", None, b"\x16\x03\x01"),
                send_and_read(cluster, "a", tls, hello()[:20]),
            )
            assert received == [b""] * 3
            assert cluster.counters["a", "refused", "too_slow"] == 3, cluster.counters

    run(scenario())


async def flood(port: int, count: int) -> None:
    """Open `count` silent or garbage-sending connections, keeping the last hundred open."""
    loop = asyncio.get_running_loop()
    sockets: list[socket.socket] = []
    for number in range(count):
        sock = socket.socket()
        sock.setblocking(False)
        with contextlib.suppress(OSError):
            await loop.sock_connect(sock, ("127.0.0.1", port))
            if number % 2:
                sock.send(b"\x16\x03\x01\x02\x00nonsense")
        sockets.append(sock)
        if len(sockets) > 100:
            sockets.pop(0).close()
    for sock in sockets:
        sock.close()


@pytest.mark.slow
def test_ten_thousand_connections_cost_little(tmp_path, run, free_ports, monkeypatch):
    monkeypatch.setattr(connection, "IDLE_TIMEOUT_SECONDS", 90.0)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster) as more_commits:
            began = CLOCK.monotonic()
            for _ in range(10):
                await asyncio.gather(flood(cluster.peers["a"][1], 1_000), more_commits())
            tokens = BURST + PER_SECOND * (CLOCK.monotonic() - began)
            refusals = Counter()
            for (name, kind, reason), count in cluster.counters.items():
                if (name, kind) == ("a", "refused"):
                    refusals[reason] += count
            assert refusals.total() > 9_000, refusals
            # Only a connection within the rate limit costs a handshake.
            assert refusals.total() - refusals["too_many"] <= tokens, refusals
            assert not any(kind == "lost" for _, kind, _ in cluster.counters), cluster.counters

    run(scenario(), timeout=90)


@pytest.mark.slow
def test_oldest_of_too_many_handshakes_is_dropped(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("raftalloc.raft.transport.tcp.HANDSHAKES_MAX", 4)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3))
        async with committing(cluster):
            idle = [await RawPeer.connect(cluster, "a", None) for _ in range(6)]
            assert await idle[0].read_until_closed() == b""
            assert await idle[1].read_until_closed() == b""
            assert cluster.counters["a", "refused", "crowded_out"] == 2
            for each in idle:
                await each.close()

    run(scenario())
