"""An unready replica closes the connections on which it refused a call, and no others."""

import socket
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from raftalloc.server.transport.eviction import Evictor


@pytest.fixture
def connect():
    """Return a function that opens a connection, and returns its client side and gRPC's name for it."""

    def connect():
        client = stack.enter_context(socket.create_connection(listener.getsockname()))
        stack.enter_context(listener.accept()[0])
        return client, f"ipv4:127.0.0.1:{client.getsockname()[1]}"

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        yield connect


def is_closed(client):
    try:
        return client.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False


class Harness:
    def __init__(self, run):
        self.now = 0
        self.evictor = Evictor(SimpleNamespace(monotonic=lambda: self.now), election_seconds=3)
        self._run = run

    def poll(self, now, *, is_ready=False):
        self.now = now
        self._run(self.evictor.poll(is_ready=is_ready))


def test_only_refused_connections_close_after_an_election(run, connect):
    refused, peer = connect()
    other, _ = connect()
    harness = Harness(run)
    harness.poll(0)
    harness.evictor.record_refusal(peer)
    harness.poll(2)
    assert not is_closed(refused)
    harness.poll(3)
    assert is_closed(refused)
    assert not is_closed(other)


def test_refusals_during_an_earlier_election_are_forgotten(run, connect):
    client, peer = connect()
    harness = Harness(run)
    harness.poll(0)
    harness.evictor.record_refusal(peer)
    harness.poll(1, is_ready=True)
    harness.poll(2)
    harness.poll(10)
    assert not is_closed(client)
