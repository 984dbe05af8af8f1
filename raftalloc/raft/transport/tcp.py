"""TCP transport with one mutual TLS connection per pair of members.

The member with the lower id dials, and reconnects with exponential backoff and jitter. After a
delay the other member dials too, in case only one direction works or its port is flooded. A new
authenticated connection replaces the previous one, whose remaining messages are discarded.

Replicas of this cluster that are not known members get limited access (`accept_limits`). All other
connections are closed and counted by reason. Host names are never resolved.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from raftalloc.raft.transport.accept_limits import Doorman, Guests
from raftalloc.raft.transport.base import Transport
from raftalloc.raft.transport.connection import Link
from raftalloc.raft.transport.frames import Encoder
from raftalloc.security.channel import PlainChannel
from raftalloc.security.names import REPLICA

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.ports import Clock, Net, Rng, Timer
    from raftalloc.raft.transport.messages import BadMessage
    from raftalloc.security.channel import Channel
    from raftalloc.security.contexts import TlsContexts

logger = logging.getLogger(__name__)

VERSION: Final = 1
"""Version of the frame and hello formats. Peers connect if their supported ranges overlap."""
OLDEST_VERSION: Final = 1
HANDSHAKES_MAX: Final = 64
"""Limit on inbound handshakes. The oldest is evicted, since real peers finish in milliseconds."""
LOOK_SECONDS: Final = 0.5
PATIENCE_SECONDS: Final = 1.0
"""Time without a connection after which the member with the higher id also dials."""
STALL_SECONDS: Final = 1.0
REDIAL_SECONDS: Final = 0.05
REDIAL_SECONDS_MAX: Final = 0.3
"""Kept short, because attempts are cheap and a restarted member waits to be dialled."""
LOG_SECONDS: Final = 10.0
"""Minimum interval between log lines with the same reason."""


class Wire(Transport):
    """A transport over `ports.Net`, bound to the event loop that opens it."""

    def __init__(
        self,
        *,
        cluster_id: str,
        replica_id: str,
        address: tuple[str, int],
        nodes: Mapping[str, Any],
        net: Net,
        clock: Clock,
        rng: Rng,
        security: TlsContexts | None,
        body_bytes_max: int,
        count: Callable[[str, str], None],
    ) -> None:
        """Set up the transport without opening any socket.

        `nodes` are the other members, each with an `id` and a (host, port) `address`. `security` is
        None for plaintext. `count(kind, reason)` records a failed connection attempt ("refused"), a
        closed connection ("lost") or an invalid message ("dropped").
        """
        super().__init__(replica_id, nodes)
        self.cluster_id = cluster_id
        self.body_bytes_max = body_bytes_max
        self._address = address
        self._net, self._clock, self._rng = net, clock, rng
        self._security = security
        self._count = count
        self._doorman = Doorman(clock)
        self._guests = Guests(clock, lambda replica_id: self.guest(replica_id))
        self._encoder = Encoder()
        self._ping = self._encoder.frame({"type": "ping"})
        self._live: dict[str, Link] = {}
        self._young: dict[Link, None] = {}
        self._dialling: dict[str, Link] = {}
        self._redials: dict[str, Timer] = {}
        self._failures: dict[str, int] = {}
        self._apart_since: dict[str, float] = {}
        self._logged_at: dict[tuple[str, str], float] = {}
        self._looked_at = 0.0
        self._look_timer: Timer | None = None
        self._stop_listening: Callable[[], None] = lambda: None
        self._is_open = False

    def open(
        self,
        outgoing: Callable[[dict[str, Any]], dict[str, Any]],
        on_event: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """Start listening and dial the peers. Raises `OSError` if the address is in use."""
        super().open(outgoing, on_event, on_error)
        self._stop_listening = self._net.listen(*self._address, self._admit, self._accept_failed)
        self._is_open = True
        self._looked_at = self._clock.monotonic()
        self._look_timer = self._clock.call_later(LOOK_SECONDS, self._look_after)
        for peer in self._nodes:
            self._apart_since[peer] = self._looked_at
            self._dial(peer)

    @property
    def links(self) -> tuple[str, ...]:
        """Ids of the peers with an established connection."""
        return tuple(self._live)

    def unsent(self, node: Any) -> int:
        """Return the bytes queued for a peer, so that bulk senders can back off."""
        link = self._live.get(node.id)
        return 0 if link is None else link.unsent

    # Methods called by Raft

    def pack(self, message: dict[str, Any]) -> list[bytes]:
        """Encode a message as frames."""
        return self._encoder.frames(self._outgoing(message))

    def post(self, node: Any, packed: list[bytes]) -> bool:
        """Send frames. Return False if the peer is disconnected or its queue overflows."""
        link = self._live.get(node.id)
        return link is not None and link.send(packed)

    def addNode(self, node: Any) -> None:  # noqa: N802
        """Add a member or update its address."""
        before = self._nodes.get(node.id)
        self._nodes[node.id] = node
        self._guests.leave(node.id)
        if before is None and node.id in self._live:
            self.connected(node.id)  # already connected as a non-member
        if before is not None and before.address != node.address:
            self._part_from(node.id, "moved")
        if self._is_open:
            self._apart_since.setdefault(node.id, self._clock.monotonic())
            self._dial(node.id)

    def dropNode(self, node: Any) -> None:  # noqa: N802
        """Remove and disconnect a member."""
        self._part_from(node.id, "removed")
        for known in (self._nodes, self._failures, self._apart_since):
            known.pop(node.id, None)

    def destroy(self) -> None:
        """Close the listener and all connections without notifying Raft."""
        self.forget()
        self._is_open = False
        self._stop_listening()
        if self._look_timer is not None:
            self._look_timer.cancel()
        for timer in self._redials.values():
            timer.cancel()
        for link in [*self._young, *self._dialling.values(), *self._live.values()]:
            link.end("stopping", "this replica is shutting down")

    # Connection callbacks

    def hello_to(self, peer: str) -> bytes:
        """Return the hello frame for a peer."""
        return self._encoder.frame(
            {
                "type": "hello",
                "version": VERSION,
                "oldest": OLDEST_VERSION,
                "cluster_id": self.cluster_id,
                "from": self.replica_id,
                "to": peer,
            }
        )

    def judge(self, link: Link, hello: dict[str, Any]) -> str:
        """Return the reason to refuse a peer, or empty. The certificate is authoritative."""
        if hello["oldest"] > VERSION or hello["version"] < OLDEST_VERSION:
            return "other_version"
        if hello["cluster_id"] != self.cluster_id:
            return "other_cluster"
        if self._security is not None:
            identity = link.channel.identity
            if identity is None or identity.role != REPLICA:
                return "not_a_replica"
            if identity.cluster_id != self.cluster_id:
                return "other_cluster"
            if identity.name != hello["from"]:
                return "other_name"
        if hello["to"] != self.replica_id or link.dialled not in ("", hello["from"]):
            return "other_name"
        if hello["from"] not in self._nodes and not self._guests.admits(hello["from"]):
            return "not_a_member"
        return ""

    def went_live(self, link: Link) -> None:
        """Register a connection, replacing any older one to the same peer."""
        self._young.pop(link, None)
        self._dialling.pop(link.peer, None)
        self._failures.pop(link.peer, None)
        self._apart_since.pop(link.peer, None)
        old = self._live.pop(link.peer, None)
        if old is not None:
            old.end("replaced", "the peer opened a new connection")
            self.disconnected(link.peer)
        self._live[link.peer] = link
        if link.peer not in self._nodes:
            self._guests.enter(link.peer)
        self.connected(link.peer)

    def message(self, link: Link, message: dict[str, Any]) -> None:
        """Deliver a message to Raft. Pings and repeated hellos only show liveness."""
        kind = message["type"]
        if kind in ("ping", "hello"):
            return
        node = self._nodes.get(link.peer) or self._guests.hears(link.peer, kind)
        if node is None:
            return  # not permitted from a non-member
        if not self.deliver(node, message):
            link.end("stopping", "this replica has stopped")

    def dropped(self, link: Link, bad: BadMessage) -> None:
        """Count and log an invalid message."""
        self._note("dropped", bad.reason, f"{link.peer}: {bad}")

    def heard(self, link: Link) -> None:  # noqa: ARG002 - required by the protocol
        """Notify Raft that a batch of messages is complete."""
        self.on_heard()

    def ended(self, link: Link, reason: str, problem: str) -> None:
        """Unregister a connection and schedule a reconnect if needed."""
        self._young.pop(link, None)
        peer = link.peer or link.dialled
        was_live = self._live.get(peer) is link
        if self._dialling.get(peer) is link:
            del self._dialling[peer]
        if reason == "stopping":
            self._live.pop(peer, None)
            return
        kind = "lost" if link.is_live else "refused"
        self._note(kind, reason, f"{peer or 'unknown peer'} at {link.address}: {problem}")
        if was_live:
            del self._live[peer]
            self._guests.leave(peer)
            if peer in self._nodes:
                self._apart_since[peer] = self._clock.monotonic()
            self.disconnected(peer)
        if was_live or link.dialled:
            self._dial_later(link.dialled or peer)

    # Connection lifecycle

    def _channel(self, *, server: bool) -> Channel:
        return PlainChannel() if self._security is None else self._security.channel(server=server)

    def _admit(self, address: str) -> Link | None:
        """Accept an inbound connection, subject to the rate and handshake limits."""
        if not self._doorman.admits(address):
            self._note("refused", "too_many", f"{address} exceeded the connection rate limit")
            return None
        if len(self._young) >= HANDSHAKES_MAX:
            oldest = next(iter(self._young))
            oldest.end("crowded_out", "too many concurrent handshakes")
        link = Link(self, self._channel(server=True), self._clock, dialled="", address=address)
        self._young[link] = None
        return link

    def _accept_failed(self, error: OSError) -> None:
        self._note("refused", "no_resources", f"cannot accept a connection: {error}")

    def _dial(self, peer: str, *, out_of_turn: bool = False) -> None:
        """Dial a disconnected peer if our id is lower, or regardless of id as a fallback."""
        timer = self._redials.pop(peer, None)
        if timer is not None:
            timer.cancel()
        node = self._nodes.get(peer)
        if (
            not self._is_open
            or node is None
            or (self.replica_id > peer and not out_of_turn)
            or peer in self._live
            or peer in self._dialling
        ):
            return
        host, port = node.address
        channel = self._channel(server=False)
        link = Link(self, channel, self._clock, dialled=peer, address=f"{host}:{port}")
        self._dialling[peer] = link
        link.give_up = self._net.connect(host, port, link)

    def _dial_later(self, peer: str) -> None:
        """Schedule a reconnect with exponential backoff and jitter."""
        if not self._is_open or peer in self._redials or peer not in self._nodes:
            return
        failures = self._failures[peer] = self._failures.get(peer, 0) + 1
        seconds = min(REDIAL_SECONDS_MAX, REDIAL_SECONDS * 2 ** min(failures - 1, 10))
        seconds *= 0.5 + self._rng.random() / 2
        self._redials[peer] = self._clock.call_later(seconds, lambda: self._dial(peer))

    def _part_from(self, peer: str, reason: str) -> None:
        timer = self._redials.pop(peer, None)
        if timer is not None:
            timer.cancel()
        for link in (self._dialling.get(peer), self._live.get(peer)):
            if link is not None:
                link.end(reason, "the cluster membership has changed")

    def _look_after(self) -> None:
        """Check timeouts and dial missing peers. A late call indicates a local stall."""
        now = self._clock.monotonic()
        links = [*self._young, *self._dialling.values(), *self._live.values()]
        if now - self._looked_at > LOOK_SECONDS + STALL_SECONDS:
            for link in links:
                link.forgive_silence(now)
        self._looked_at = now
        for link in links:
            if not link.is_over:
                link.look_after(now, self._ping)
        for peer, since in list(self._apart_since.items()):
            if now - since > PATIENCE_SECONDS and peer not in self._redials:
                self._dial(peer, out_of_turn=True)
        if self._is_open:
            self._look_timer = self._clock.call_later(LOOK_SECONDS, self._look_after)

    def _note(self, kind: str, reason: str, text: str) -> None:
        """Count a failure and log it, rate-limited per reason."""
        self._count(kind, reason)
        now = self._clock.monotonic()
        if now - self._logged_at.get((kind, reason), -LOG_SECONDS) >= LOG_SECONDS:
            self._logged_at[kind, reason] = now
            level = logging.DEBUG if reason in ("unreachable", "closed") else logging.WARNING
            logger.log(level, "Raft transport: %s (%s): %s", kind, reason, text)
