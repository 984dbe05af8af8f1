"""After a restart of the cluster, a client shakes hands with one replica, and only once."""

import asyncio
import math
import socket
from functools import partial
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.api.v1.allocator_pb2 import RenewRequest, RenewResponse
from raftalloc.client.rpc import transport
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import RESTART_S_MIN, STAY_S_MAX, Router
from raftalloc.client.rpc.status import LEADER, OPEN_TIMED_OUT
from raftalloc.client.rpc.surge import SURGE_S
from raftalloc.errors import NoLeader, NotLeader, OutcomeUnknown, RaftallocError, Unavailable
from tools.simulation.loop import new_loop

FIRST, REOPENED, LAST = ENDPOINTS = ("n1:1", "n2:1", "n3:1")
REFUSED = Unavailable("connection refused")
TIMED_OUT = OutcomeUnknown("Deadline Exceeded")


class Restart:
    """A client whose replicas refuse connections until the second reopens its port, on a virtual clock."""

    def __init__(self, error, *, outage_s=RESTART_S_MIN, slow_s=math.inf, shakes_hands=False):
        self.loop = new_loop()
        self.router = Router(
            ENDPOINTS, self.connect, self.loop.time, is_connected=lambda _: shakes_hands
        )
        self.caller = Caller(self.router, timeout=10, attempt_timeout=5)
        self.error = error
        self.opens_at = self.loop.time() + outage_s
        self.slow_s = slow_s
        self.handshakes = {}

    def connect(self, address):
        return SimpleNamespace(unary=partial(self.answer, address))

    async def answer(self, address, _method, _request, response_type, *, timeout, metadata):
        if self.loop.time() < self.opens_at or not (self.handshakes or address == REOPENED):
            raise REFUSED
        if address not in self.handshakes:
            self.handshakes[address] = self.loop.time()
            self.router.record_reopened_port(address)
        if address == REOPENED and self.loop.time() < self.handshakes[address] + self.slow_s:
            await asyncio.sleep(timeout if self.error is TIMED_OUT else 0)
            raise self.error
        return response_type(), {LEADER: LAST}

    def renew(self, ttl_s=30):
        """Renew a lease in the background, and return the seconds that this took."""
        started_at = self.loop.time()
        request = RenewRequest(idempotency={"key": "needs no session"})
        with self.router.renewing(ttl_s):
            self.loop.run(
                self.caller.write("Renew", request, RenewResponse, timeout=ttl_s, delay=0.01)
            )
        return self.loop.time() - started_at


@pytest.mark.parametrize("error", [TIMED_OUT, Unavailable(OPEN_TIMED_OUT), NoLeader("electing")])
def test_client_keeps_to_a_replica_that_is_only_slow(error):
    restart = Restart(error, slow_s=9)
    restart.renew()
    assert list(restart.handshakes) == [REOPENED]


@pytest.mark.parametrize("outage_s", [11, 15])
def test_client_keeps_to_a_connected_replica_after_a_long_outage(outage_s):
    restart = Restart(TIMED_OUT, outage_s=outage_s, slow_s=9, shakes_hands=True)
    restart.renew()
    assert list(restart.handshakes) == [REOPENED]


def test_client_leaves_a_connected_replica_that_stays_silent():
    assert Restart(TIMED_OUT, shakes_hands=True).renew() < RESTART_S_MIN + SURGE_S + 1


@pytest.mark.parametrize("error", [TIMED_OUT, NoLeader("cut off")])
@pytest.mark.parametrize("ttl_s", [10, 15, 20])
def test_holder_of_a_short_lease_leaves_a_connected_replica_in_time(error, ttl_s):
    assert Restart(error, shakes_hands=True).renew(ttl_s) < RESTART_S_MIN + 2 / 3 * ttl_s


@pytest.mark.parametrize("error", [NoLeader("electing"), NotLeader(), NotLeader(LAST)])
def test_election_during_the_surge_does_not_move_a_client_that_was_answered(error):
    restart = Restart(error, slow_s=0)
    restart.renew()
    restart.slow_s = 3
    restart.renew()
    assert list(restart.handshakes) == [REOPENED]


def test_client_leaves_after_one_timeout_once_the_replica_has_answered():
    restart = Restart(TIMED_OUT, slow_s=0, shakes_hands=True)
    restart.renew()
    restart.slow_s = math.inf
    assert restart.renew() < 6


@pytest.mark.parametrize("error", [REFUSED, NoLeader("cut off", leaderless_for=60)])
def test_client_leaves_a_replica_that_has_stopped_or_is_cut_off(error):
    assert Restart(error).renew() < RESTART_S_MIN + 1


@pytest.mark.parametrize("outage_s", [2, 6, 11, 15])
def test_holder_leaves_a_hung_replica_before_its_lease_is_unconfirmed(outage_s):
    assert Restart(TIMED_OUT, outage_s=outage_s).renew() < min(21, outage_s + SURGE_S + 1)


def test_client_moves_to_the_leader_only_later():
    restart = Restart(TIMED_OUT, slow_s=0)
    restart.renew()
    assert restart.router.pick() == REOPENED
    restart.loop.now += STAY_S_MAX
    restart.renew()
    assert restart.router.pick() == LAST


def test_client_leaves_after_one_timeout_in_an_ordinary_failover():
    restart = Restart(TIMED_OUT, outage_s=1)
    assert restart.renew() < 7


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
