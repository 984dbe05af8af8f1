"""A connection between two replicas: handshake, keepalive and send queue.

1. The peers complete a mutual TLS handshake.
2. The dialler sends a hello naming the cluster, itself and the intended peer.
3. The acceptor checks the hello against the certificate, then sends its own or closes silently.
4. The dialler makes the same check, and the connection is established.

Until then, `HELLO_BYTES_MAX` and `HANDSHAKE_SECONDS` apply. An idle connection is pinged every
`PING_SECONDS` and closed after `IDLE_TIMEOUT_SECONDS` without incoming data. It is also closed if
its queue exceeds `QUEUE_BYTES_MAX`, which bounds memory; Raft retransmits the lost messages.

TLS runs over memory buffers, so connections can be rate-limited before the handshake and followers
can share encoded frames.
"""

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftalloc.raft.transport.frames import (
    HEADER_BYTES_MAX,
    HELLO_BYTES_MAX,
    Assembler,
    Body,
    decode,
)
from raftalloc.raft.transport.messages import BadMessage
from raftalloc.security.channel import ChannelError

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock, Stream
    from raftalloc.security.channel import Channel

HANDSHAKE_SECONDS: Final = 5.0
PING_SECONDS: Final = 1.0
IDLE_TIMEOUT_SECONDS: Final = 4.0
ACK_SECONDS: Final = 0.05
"""Time for a kernel to acknowledge data, without the round trip. Linux may wait 40 ms."""
FRAME_SECONDS: Final = 30.0
"""Time limit for receiving a whole frame, even if bytes keep arriving."""
QUEUE_BYTES_MAX: Final = 32 << 20
PIECE_BYTES: Final = 128 << 10
"""Larger frames are encrypted and sent in pieces, to avoid holding a full encrypted copy."""


class ConnectionOwner(Protocol):
    """Callbacks from a connection to its transport."""

    body_bytes_max: int

    def build_hello(self, peer: str) -> bytes:
        """Return the hello frame for a peer."""

    def check_hello(self, connection: PeerConnection, hello: dict[str, Any]) -> str:
        """Return the reason to refuse the peer as a metric label, or empty to accept it."""

    def on_established(self, connection: PeerConnection) -> None:
        """Handle a completed handshake."""

    def on_peer_message(self, connection: PeerConnection, message: dict[str, Any]) -> None:
        """Handle a valid message."""

    def on_bad_message(self, connection: PeerConnection, error: BadMessage) -> None:
        """Handle an invalid message on an established connection."""

    def on_read_complete(self, connection: PeerConnection) -> None:
        """Finish handling the messages from one socket read."""

    def on_connection_closed(self, connection: PeerConnection, reason: str, problem: str) -> None:
        """Handle the end of a connection. Called once."""


class PeerConnection:
    """A `ports.StreamHandler` that exchanges frames with one peer."""

    def __init__(
        self, owner: ConnectionOwner, channel: Channel, clock: Clock, *, dialled: str, address: str
    ) -> None:
        """Record the remote `address` and the `dialled` replica id (empty if inbound)."""
        self.channel = channel
        self.dialled = dialled
        self.address = address
        self.peer = ""
        self.is_established = False
        self.is_closed = False
        self.cancel_dial: Callable[[], None] = lambda: None
        self._owner = owner
        self._clock = clock
        self._stream: Stream | None = None
        self._assembler = Assembler(header_bytes_max=HELLO_BYTES_MAX, body_bytes_max=0)
        self._hello_sent = False
        self._queue: deque[memoryview] = deque()
        self._queued = 0
        now = clock.monotonic()
        self._started_at = self._received_at = self._sent_at = now
        self._partial_since: float | None = None
        self._last_probe = (-1, now)  # (segments received, time)

    @property
    def unsent(self) -> int:
        """The number of bytes in the send queue."""
        return self._queued

    def send(self, frames: list[bytes]) -> bool:
        """Send or queue frames. Return False if the connection is closed or overflows."""
        for frame in frames:
            if self.is_closed:
                return False
            assert self._stream is not None
            if self._queue or self._stream.is_full or len(frame) > PIECE_BYTES:
                self._queue.append(memoryview(frame))
                self._queued += len(frame)
                if self._queued > QUEUE_BYTES_MAX + len(frame):
                    self.close("queue_full", f"the send queue overflowed at {self._queued} bytes")
                    return False
                self._drain_queue()
            else:
                self._stream.write(self.channel.encrypt(frame))
        self._sent_at = self._clock.monotonic()
        return True

    def check_timeouts(self, now: float, ping: bytes) -> None:
        """Close the connection on a timeout, or ping it if idle. Call periodically."""
        if not self.is_established:
            if now - self._started_at > HANDSHAKE_SECONDS:
                self.close("too_slow", "the handshake timed out")
        elif now - self._received_at > IDLE_TIMEOUT_SECONDS:
            self.close("silent", f"no data received for {IDLE_TIMEOUT_SECONDS:g} s")
        elif self._partial_since is not None and now - self._partial_since > FRAME_SECONDS:
            self.close("too_slow", "timed out receiving a frame")
        elif now - self._sent_at > PING_SECONDS:
            self.send([ping])

    def probe_host(self, ping: bytes) -> bool:
        """Ping the peer. Return False if its host has sent no packet since an earlier ping."""
        assert self._stream is not None
        state = self._stream.read_tcp_state()
        if state is None:
            return True
        now, (segments, pinged_at) = self._clock.monotonic(), self._last_probe
        if state.has_unacknowledged and state.segments_received == segments:
            return now - pinged_at < ACK_SECONDS + 2 * state.min_rtt_seconds
        self._last_probe = (state.segments_received, now)
        self.send([ping])
        return True

    def extend_timeouts(self, now: float) -> None:
        """Restart the timeouts after a local stall."""
        self._received_at = self._started_at = now
        if self._partial_since is not None:
            self._partial_since = now

    def close(self, reason: str, problem: str) -> None:
        """Close the connection and notify the transport. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self._queue.clear()
        self._queued = 0
        if self._stream is not None:
            self._stream.abort()
        else:
            self.cancel_dial()
        self._owner.on_connection_closed(self, reason, problem)

    # Stream callbacks

    def on_open(self, stream: Stream) -> None:
        """Start the handshake if this side dialled."""
        self._stream = stream
        if self.is_closed:
            stream.abort()
        elif stream.is_self_connected:
            self.close("unreachable", "the socket connected to itself")
        elif self.dialled:
            first = self.channel.start_handshake()
            if first:
                stream.write(first)
            self._send_hello_if_open()

    def on_data(self, data: memoryview) -> None:
        """Decrypt and process incoming bytes."""
        if self.is_closed or self._stream is None:
            return
        try:
            pieces = self.channel.receive(data)
        except ChannelError as error:
            self._flush_tls()
            self.close(error.reason, str(error))
            return
        self._flush_tls()
        if self.dialled:
            self._send_hello_if_open()
        if pieces and not self.is_closed:
            self._on_plaintext(pieces)

    def on_drain(self) -> None:
        """Resume sending queued frames."""
        if not self.is_closed:
            self._drain_queue()

    def on_close(self, problem: str) -> None:
        """Handle a closed connection or a failed connection attempt."""
        reason = "closed" if self.is_established else "hung_up" if self._stream else "unreachable"
        self.close(reason, problem)

    def _on_plaintext(self, pieces: list[bytes]) -> None:
        self._received_at = self._clock.monotonic()
        assembler = self._assembler
        try:
            for piece in pieces:
                for header, body in assembler.feed(piece):
                    self._partial_since = None
                    self._on_frame(header, body)
                    if self.is_closed:
                        return
        except BadMessage as error:
            self.close(error.reason, str(error))
            return
        if assembler.has_partial and self._partial_since is None:
            self._partial_since = self._received_at
        if self.is_established:
            self._owner.on_read_complete(self)

    def _on_frame(self, header: bytes, body: Body) -> None:
        if self.is_established:
            try:
                message = decode(header, body)
            except BadMessage as error:
                self._owner.on_bad_message(self, error)
                return
            self._owner.on_peer_message(self, message)
            return
        message = decode(header, body)
        if message["type"] != "hello":
            raise BadMessage("no_hello", f"received {message['type']} before hello")
        problem = self._owner.check_hello(self, message)
        if problem:
            self.close(problem, f"the peer identifies itself as {message['from']!r}")
            return
        self.peer = message["from"]
        self._send_hello()
        self._assembler.set_limits(
            header_bytes_max=HEADER_BYTES_MAX, body_bytes_max=self._owner.body_bytes_max
        )
        self.is_established = True
        self._owner.on_established(self)

    def _send_hello_if_open(self) -> None:
        if self.channel.is_open:
            self._send_hello()

    def _send_hello(self) -> None:
        if not self._hello_sent and self._stream is not None:
            self._hello_sent = True
            self._stream.write(
                self.channel.encrypt(self._owner.build_hello(self.dialled or self.peer))
            )

    def _flush_tls(self) -> None:
        """Send pending TLS handshake data and alerts."""
        if self._stream is not None and (data := self.channel.take_outgoing()):
            self._stream.write(data)

    def _drain_queue(self) -> None:
        """Send queued data until the stream's buffer is full."""
        queue = self._queue
        stream = self._stream
        assert stream is not None
        while queue and not stream.is_full:
            piece = queue[0][:PIECE_BYTES]
            if len(piece) == len(queue[0]):
                queue.popleft()
            else:
                queue[0] = queue[0][PIECE_BYTES:]
            self._queued -= len(piece)
            stream.write(self.channel.encrypt(piece))
