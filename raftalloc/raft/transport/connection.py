"""A connection between two replicas: handshake, keepalive and send queue.

1. The peers complete a mutual TLS handshake.
2. The dialler sends a hello naming the cluster, itself and the intended peer.
3. The acceptor checks the hello against the certificate, then sends its own or closes silently.
4. The dialler makes the same check, and the connection is established.

Until then, `HELLO_BYTES_MAX` and `HANDSHAKE_SECONDS` apply. An idle connection is pinged every
`PING_SECONDS` and closed after `IDLE_TIMEOUT_SECONDS` without incoming data. It is also closed if
its queue exceeds `QUEUE_BYTES_MAX`, which bounds memory; Raft retransmits the lost messages.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftalloc.raft.transport.frames import HEAD_BYTES_MAX, HELLO_BYTES_MAX, Assembler, Body, decode
from raftalloc.raft.transport.messages import BadMessage
from raftalloc.security.channel import ChannelError

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import Clock, Stream
    from raftalloc.security.channel import Channel

HANDSHAKE_SECONDS: Final = 5.0
PING_SECONDS: Final = 1.0
DEAD_SECONDS: Final = 4.0
FRAME_SECONDS: Final = 30.0
"""Time limit for receiving a whole frame, even if bytes keep arriving."""
QUEUE_BYTES_MAX: Final = 32 << 20
PIECE_BYTES: Final = 128 << 10
"""Larger frames are encrypted and sent in pieces, to avoid holding a full encrypted copy."""


class LinkOwner(Protocol):
    """Callbacks from a connection to its transport."""

    body_bytes_max: int

    def hello_to(self, peer: str) -> bytes:
        """Return the hello frame for a peer."""

    def judge(self, link: Link, hello: dict[str, Any]) -> str:
        """Return the reason to refuse the peer as a metric label, or empty to accept it."""

    def went_live(self, link: Link) -> None:
        """Handle a completed handshake."""

    def message(self, link: Link, message: dict[str, Any]) -> None:
        """Handle a valid message."""

    def dropped(self, link: Link, bad: BadMessage) -> None:
        """Handle an invalid message on an established connection."""

    def heard(self, link: Link) -> None:
        """Finish handling the messages from one socket read."""

    def ended(self, link: Link, reason: str, problem: str) -> None:
        """Handle the end of a connection. Called once."""


class Link:
    """A `ports.StreamHandler` that exchanges frames with one peer."""

    def __init__(
        self, owner: LinkOwner, channel: Channel, clock: Clock, *, dialled: str, address: str
    ) -> None:
        """Record the remote `address` and the `dialled` replica id (empty if inbound)."""
        self.channel = channel
        self.dialled = dialled
        self.address = address
        self.peer = ""
        self.is_live = False
        self.is_over = False
        self.give_up: Callable[[], None] = lambda: None
        self._owner = owner
        self._clock = clock
        self._stream: Stream | None = None
        self._assembler = Assembler(head_bytes_max=HELLO_BYTES_MAX, body_bytes_max=0)
        self._has_said_hello = False
        self._queue: deque[memoryview] = deque()
        self._queued = 0
        now = clock.monotonic()
        self._began_at = self._heard_at = self._said_at = now
        self._partial_since: float | None = None

    @property
    def unsent(self) -> int:
        """The number of bytes in the send queue."""
        return self._queued

    def send(self, frames: list[bytes]) -> bool:
        """Send or queue frames. Return False if the connection is closed or overflows."""
        for frame in frames:
            if self.is_over:
                return False
            assert self._stream is not None
            if self._queue or self._stream.is_full or len(frame) > PIECE_BYTES:
                self._queue.append(memoryview(frame))
                self._queued += len(frame)
                if self._queued > QUEUE_BYTES_MAX + len(frame):
                    self.end("queue_full", f"the send queue overflowed at {self._queued} bytes")
                    return False
                self._pump()
            else:
                self._stream.write(self.channel.seal(frame))
        self._said_at = self._clock.monotonic()
        return True

    def look_after(self, now: float, ping: bytes) -> None:
        """Close the connection on a timeout, or ping it if idle. Call periodically."""
        if not self.is_live:
            if now - self._began_at > HANDSHAKE_SECONDS:
                self.end("too_slow", "the handshake timed out")
        elif now - self._heard_at > DEAD_SECONDS:
            self.end("silent", f"no data received for {DEAD_SECONDS:g} s")
        elif self._partial_since is not None and now - self._partial_since > FRAME_SECONDS:
            self.end("too_slow", "timed out receiving a frame")
        elif now - self._said_at > PING_SECONDS:
            self.send([ping])

    def forgive_silence(self, now: float) -> None:
        """Restart the timeouts after a local stall."""
        self._heard_at = self._began_at = now
        if self._partial_since is not None:
            self._partial_since = now

    def end(self, reason: str, problem: str) -> None:
        """Close the connection and notify the transport. Idempotent."""
        if self.is_over:
            return
        self.is_over = True
        self._queue.clear()
        self._queued = 0
        if self._stream is not None:
            self._stream.abort()
        else:
            self.give_up()
        self._owner.ended(self, reason, problem)

    # Stream callbacks

    def opened(self, stream: Stream) -> None:
        """Start the handshake if this side dialled."""
        self._stream = stream
        if self.is_over:
            stream.abort()
        elif stream.is_to_itself:
            self.end("unreachable", "the socket connected to itself")
        elif self.dialled:
            first = self.channel.begin()
            if first:
                stream.write(first)
            self._say_hello_when_open()

    def received(self, data: memoryview) -> None:
        """Decrypt and process incoming bytes."""
        if self.is_over or self._stream is None:
            return
        try:
            pieces = self.channel.receive(data)
        except ChannelError as error:
            self._flush()
            self.end(error.reason, str(error))
            return
        self._flush()
        if self.dialled:
            self._say_hello_when_open()
        if pieces and not self.is_over:
            self._take(pieces)

    def drained(self) -> None:
        """Resume sending queued frames."""
        if not self.is_over:
            self._pump()

    def closed(self, problem: str) -> None:
        """Handle a closed connection or a failed connection attempt."""
        reason = "closed" if self.is_live else "hung_up" if self._stream else "unreachable"
        self.end(reason, problem)

    def _take(self, pieces: list[bytes]) -> None:
        self._heard_at = self._clock.monotonic()
        assembler = self._assembler
        try:
            for piece in pieces:
                for head, body in assembler.feed(piece):
                    self._frame(head, body)
                    if self.is_over:
                        return
        except BadMessage as bad:
            self.end(bad.reason, str(bad))
            return
        if not assembler.has_partial:
            self._partial_since = None
        elif self._partial_since is None:
            self._partial_since = self._heard_at
        if self.is_live:
            self._owner.heard(self)

    def _frame(self, head: bytes, body: Body) -> None:
        if self.is_live:
            try:
                message = decode(head, body)
            except BadMessage as bad:
                self._owner.dropped(self, bad)
                return
            self._owner.message(self, message)
            return
        message = decode(head, body)
        if message["type"] != "hello":
            raise BadMessage("no_hello", f"received {message['type']} before hello")
        problem = self._owner.judge(self, message)
        if problem:
            self.end(problem, f"the peer identifies itself as {message['from']!r}")
            return
        self.peer = message["from"]
        self._say_hello()
        self._assembler.allow(
            head_bytes_max=HEAD_BYTES_MAX, body_bytes_max=self._owner.body_bytes_max
        )
        self.is_live = True
        self._owner.went_live(self)

    def _say_hello_when_open(self) -> None:
        if self.channel.is_open:
            self._say_hello()

    def _say_hello(self) -> None:
        if not self._has_said_hello and self._stream is not None:
            self._has_said_hello = True
            self._stream.write(self.channel.seal(self._owner.hello_to(self.dialled or self.peer)))

    def _flush(self) -> None:
        """Send pending TLS handshake data and alerts."""
        if self._stream is not None and (data := self.channel.take()):
            self._stream.write(data)

    def _pump(self) -> None:
        """Send queued data until the stream's buffer is full."""
        queue, stream = self._queue, self._stream
        assert stream is not None
        while queue and not stream.is_full:
            piece = queue[0][:PIECE_BYTES]
            if len(piece) == len(queue[0]):
                queue.popleft()
            else:
                queue[0] = queue[0][PIECE_BYTES:]
            self._queued -= len(piece)
            stream.write(self.channel.seal(piece))
