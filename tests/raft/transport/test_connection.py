"""Timeouts of a peer connection."""

from __future__ import annotations

from unittest.mock import Mock

from raftalloc.raft.transport.connection import FRAME_SECONDS, PeerConnection
from raftalloc.raft.transport.frames import Encoder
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
