"""Timeouts of a peer connection."""

from unittest.mock import Mock

import pytest

from raftalloc.raft.transport.connection import FRAME_SECONDS, PeerConnection
from raftalloc.raft.transport.frames import Encoder
from raftalloc.runtime.ports import TcpState
from raftalloc.security.channel import PlainChannel


def test_the_frame_timeout_restarts_with_each_frame():
    ping = Encoder().encode_frame({"type": "ping"})
    owner, clock = Mock(), Mock(monotonic=lambda: 0)
    connection = PeerConnection(owner, PlainChannel(), clock, dialled="", address="peer")
    connection.on_open(Mock(is_self_connected=False, is_full=False))
    connection.is_established = True

    def receive(data, now):
        clock.monotonic = lambda: now
        connection.on_data(memoryview(data))
        connection.check_timeouts(now, ping)

    receive(ping[:1], 0)
    for step in (1, 2, 3):
        receive(ping[1:] + ping[:1], step * FRAME_SECONDS)
    assert not connection.is_closed
    assert owner.on_peer_message.call_count == 3
    receive(ping[1:2], 4 * FRAME_SECONDS + 1)
    assert connection.is_closed


@pytest.mark.parametrize(
    ("later", "seconds", "is_reachable"),
    [
        (TcpState(5, True, 0.001), 0.06, False),
        (TcpState(5, True, 0.001), 0.04, True),
        (TcpState(5, True, 0.05), 0.06, True),
        (TcpState(6, True, 0.001), 0.06, True),
        (TcpState(5, False, 0.001), 0.06, True),
        (None, 0.06, True),
    ],
    ids=["silent", "delayed-ack", "distant", "sends-packets", "zero-window", "unsupported"],
)
def test_a_host_is_unreachable_if_a_ping_brings_no_packet(later, seconds, is_reachable):
    clock, stream = Mock(monotonic=lambda: 0), Mock(is_self_connected=False, is_full=False)
    stream.read_tcp_state.side_effect = [TcpState(5, False, 0.001), later]
    connection = PeerConnection(Mock(), PlainChannel(), clock, dialled="", address="peer")
    connection.on_open(stream)
    assert connection.probe_host(b"ping")
    stream.write.assert_called_with(b"ping")
    clock.monotonic = lambda: seconds
    assert connection.probe_host(b"ping") == is_reachable
