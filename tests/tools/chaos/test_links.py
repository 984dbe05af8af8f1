"""The relay impairs exactly the direction that it is given."""

import asyncio
import contextlib
import socket
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftalloc.runtime.system import SystemStream
from tools.chaos.links import CUT, Impairment, Links
from tools.support.namespaces import Network
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

PORT = 7000


class Pair:
    def __init__(self, links: Links, sockets: dict[str, socket.socket]) -> None:
        self.links, self._sockets = links, sockets

    def send(self, sender: str, receiver: str, data: bytes) -> None:
        self._sockets[sender].sendto(data, (self.links.network[receiver].address, PORT))

    def receive(self, name: str) -> bytes:
        return self._sockets[name].recv(100)

    def received_until_healed(self, sent: int) -> list[bytes]:
        """Return what reached b. The relay works in order, so a last packet through it marks the end."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while self.links.packets < sent:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        self.links.impair([("a", "b")], Impairment())
        self.send("a", "b", b"end")
        received = list(iter(lambda: self.receive("b"), b"end"))
        self.links.heal()
        return received


@pytest.fixture
def pair(namespaces):
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Network("a", "b"))
        sockets = {}
        for name, host in network.hosts.items():
            sockets[name] = stack.enter_context(
                host.call(lambda: socket.socket(type=socket.SOCK_DGRAM))
            )
            sockets[name].bind((host.address, PORT))
            sockets[name].settimeout(WAIT_TIMEOUT_S)
        yield Pair(stack.enter_context(contextlib.closing(Links(network, seed=1))), sockets)


def test_a_one_way_cut_leaves_the_other_direction_and_heals(pair):
    pair.links.impair([("a", "b")], CUT)
    pair.send("a", "b", b"lost")
    pair.send("b", "a", b"back")
    assert pair.receive("a") == b"back"
    assert pair.received_until_healed(1) == []
    pair.send("a", "b", b"healed")
    assert pair.receive("b") == b"healed"
    assert pair.links.packets == 2, "a healthy link bypasses the relay"


def test_loss_drops_its_share(pair):
    pair.links.impair([("a", "b")], Impairment(loss=0.3))
    for _ in range(100):
        pair.send("a", "b", b"packet")
    assert 55 < len(pair.received_until_healed(100)) < 85


def test_a_delayed_packet_is_never_early(pair):
    pair.links.impair([("a", "b")], Impairment(delay=(0.1, 0.2)))
    began = time.monotonic()
    pair.send("a", "b", b"late")
    assert pair.receive("b") == b"late"
    assert time.monotonic() - began >= 0.1


def test_the_kernel_reports_a_cut_link_but_not_a_peer_that_does_not_read(pair, run):
    network = pair.links.network

    async def scenario(connection):
        stream = SystemStream(Mock(), memoryview(bytearray(100)))
        await asyncio.get_running_loop().create_connection(lambda: stream, sock=connection)
        first = stream.read_tcp_state()
        stream.write(b"ping")
        await until(lambda: not stream.read_tcp_state().has_unacknowledged)
        acknowledged = stream.read_tcp_state()
        assert acknowledged.segments_received > first.segments_received
        assert 0 < acknowledged.min_rtt_seconds < 1
        pair.links.impair([("a", "b")], CUT)
        stream.write(b"ping")
        await until(lambda: pair.links.packets)
        assert stream.read_tcp_state() == replace(acknowledged, has_unacknowledged=True)
        stream.abort()
        assert stream.read_tcp_state() is None

    address = (network["b"].address, PORT)
    with network["b"].call(lambda: socket.create_server(address)):
        run(scenario(network["a"].call(lambda: socket.create_connection(address))))
