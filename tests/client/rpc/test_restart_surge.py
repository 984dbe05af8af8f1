"""After a restart of the cluster, a client shakes hands with one replica, and only once."""

import asyncio
import socket

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.client.rpc import transport
from raftalloc.client.rpc.closed_port import SURGE_S
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import RESTART_S_MIN, STAY_S_MAX, Router
from raftalloc.client.rpc.status import LEADER, OPEN_TIMED_OUT
from raftalloc.errors import NoLeader, OutcomeUnknown, RaftallocError, Unavailable

FIRST, REOPENED, LAST = ENDPOINTS = ("n1:1", "n2:1", "n3:1")
REFUSED = Unavailable("connection refused")
TIMED_OUT = OutcomeUnknown("Deadline Exceeded")


class Restart:
    """A client whose replicas have all refused connections, until the second reopens its port."""

    def __init__(self, outage_s=RESTART_S_MIN):
        self.now = 0.0
        self.router = Router(ENDPOINTS, lambda _: None, lambda: self.now)
        self.caller = Caller(self.router, timeout=10, attempt_timeout=5)
        for address in ENDPOINTS:
            self.caller.record_failure(address, REFUSED)
        self.now += outage_s
        self.router.record_reopened_port(REOPENED)

    def pick_after(self, error):
        self.caller.record_failure(REOPENED, error)
        return self.router.pick()

    def pick_after_hint(self):
        self.router.record_response(REOPENED, {LEADER: LAST})
        return self.router.pick()


@pytest.mark.parametrize("error", [TIMED_OUT, Unavailable(OPEN_TIMED_OUT), NoLeader("electing")])
def test_client_keeps_to_a_replica_that_is_only_slow(error):
    assert Restart().pick_after(error) == REOPENED


@pytest.mark.parametrize("error", [REFUSED, NoLeader("cut off", leaderless_for=60)])
def test_client_leaves_a_replica_that_has_stopped_or_is_cut_off(error):
    assert Restart().pick_after(error) != REOPENED


def test_client_leaves_a_replica_that_hangs_for_longer_than_a_surge():
    restart = Restart()
    restart.now += SURGE_S
    assert restart.pick_after(TIMED_OUT) != REOPENED


def test_second_port_that_reopens_does_not_move_the_client():
    restart = Restart()
    restart.router.record_reopened_port(FIRST)
    assert restart.router.pick() == REOPENED


def test_client_moves_to_the_leader_only_later():
    restart = Restart()
    assert restart.pick_after_hint() == REOPENED
    restart.now += STAY_S_MAX
    assert restart.pick_after_hint() == LAST


def test_ordinary_failover_is_unaffected():
    assert Restart(outage_s=1).pick_after(TIMED_OUT) != REOPENED
    assert Restart(outage_s=1).pick_after_hint() == LAST


def test_slow_handshake_with_a_reopened_port_is_not_repeated(run, monkeypatch):
    usual_timeout = {"grpc.min_reconnect_backoff_ms": 100}
    monkeypatch.setattr(
        transport, "_OPTIONS", tuple((dict(transport._OPTIONS) | usual_timeout).items())
    )
    handshakes = []

    async def never_answer(reader, writer):
        if await reader.read(1):  # A probe of the port sends nothing.
            handshakes.append(writer)
        else:
            writer.close()

    async def fail_call(client):
        with pytest.raises(RaftallocError):
            await client.unary(
                "/raftalloc.api.v1.Admin/Status",
                admin_pb2.StatusRequest(),
                admin_pb2.StatusResponse,
                timeout=0.3,
            )
        await asyncio.sleep(0.01)

    async def scenario():
        port = socket.socket()
        port.bind(("127.0.0.1", 0))
        client = transport.GrpcTransport(f"127.0.0.1:{port.getsockname()[1]}")
        client.expect_closed_port()
        await fail_call(client)
        server = await asyncio.start_server(never_answer, sock=port)
        while not handshakes:
            await fail_call(client)
        for _ in range(3):
            await fail_call(client)
        await client.close()
        for each in (server, *handshakes):
            each.close()

    run(scenario())
    assert len(handshakes) == 1
