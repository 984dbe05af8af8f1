"""TCP transport with one mutual TLS connection per pair of members.

The member with the lower id dials, and reconnects with exponential backoff and jitter. After a
delay the other member dials too, in case only one direction works or its port is flooded. A new
authenticated connection replaces the previous one, whose remaining messages are discarded. A member
whose certificate is renewed replaces its connections in this way, so the old one can be revoked.

Replicas of this cluster that are not known members get limited access (`accept_limits`). All other
connections are closed and counted by reason. Host names are resolved on every attempt.
"""

import logging
from typing import TYPE_CHECKING, Any, Final

from raftalloc.raft.transport.accept_limits import AcceptRateLimiter, NonMemberPeers
from raftalloc.raft.transport.base import Transport
from raftalloc.raft.transport.connection import PeerConnection
from raftalloc.raft.transport.frames import Encoder
from raftalloc.security.channel import PlainChannel
from raftalloc.security.names import REPLICA

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.raft.transport.messages import BadMessage
    from raftalloc.runtime.ports import Clock, Net, Rng, Timer
    from raftalloc.security.channel import Channel
    from raftalloc.security.contexts import TlsContexts

logger = logging.getLogger(__name__)

VERSION: Final = 1
"""Version of the frame and hello formats. Peers connect if their supported ranges overlap."""
OLDEST_VERSION: Final = 1
HANDSHAKES_MAX: Final = 64
"""Limit on inbound handshakes. The oldest is evicted, since real peers finish in milliseconds."""
TERM_DISTANCE_MAX: Final = 500_000
"""A restore raises the term by more than this, which keeps the old cluster's replicas out."""
CHECK_SECONDS: Final = 0.5
FALLBACK_DIAL_SECONDS: Final = 1.0
"""Time without a connection after which the member with the higher id also dials."""
STALL_SECONDS: Final = 1.0
REDIAL_SECONDS: Final = 0.05
REDIAL_SECONDS_MAX: Final = 0.3
"""Kept short, because attempts are cheap and a restarted member waits to be dialled."""
LOG_SECONDS: Final = 10.0
"""Minimum interval between log lines with the same reason."""
_ROUTINE_REASONS: Final = frozenset(
    ("unreachable", "closed", "hung_up", "silent", "too_slow", "replaced", "moved", "removed")
)
"""These follow from any restart or outage of a peer, which `IncidentLog` reports once."""


class TcpTransport(Transport):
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
        term: Callable[[], int] = lambda: 0,
    ) -> None:
        """Set up the transport without opening any socket.

        `nodes` are the other members, each with an `id` and a (host, port) `address`. `security` is
        None for plaintext. `count(kind, reason)` records a failed connection attempt ("refused"), a
        closed connection ("lost") or an invalid message ("dropped"). `term` returns Raft's term.
        """
        super().__init__(replica_id, nodes)
        self.cluster_id = cluster_id
        self.body_bytes_max = body_bytes_max
        self._address = address
        self._net = net
        self._clock = clock
        self._rng = rng
        self._security = security
        self._count = count
        self._term = term
        self._accept_limiter = AcceptRateLimiter(clock)
        self._non_members = NonMemberPeers(
            clock, lambda replica_id: self.make_non_member(replica_id)
        )
        self._encoder = Encoder()
        self._ping = self._encoder.encode_frame({"type": "ping"})
        self._established: dict[str, PeerConnection] = {}
        self._handshaking: dict[PeerConnection, None] = {}
        self._dialling: dict[str, PeerConnection] = {}
        self._redials: dict[str, Timer] = {}
        self._failures: dict[str, int] = {}
        self._disconnected_since: dict[str, float] = {}
        self._answered_at: dict[str, tuple[str, int]] = {}
        """The address at which each peer last accepted a connection from this replica."""
        self._outdated: list[str] = []
        """The peers whose connection used replaced TLS files at the last check."""
        self._logged_at: dict[tuple[str, str], float] = {}
        self._checked_at = 0.0
        self._check_timer: Timer | None = None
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
        self._checked_at = self._clock.monotonic()
        self._check_timer = self._clock.call_later(CHECK_SECONDS, self._check_connections)
        for peer in self._nodes:
            self._disconnected_since[peer] = self._checked_at
            self._dial(peer)

    def unsent(self, node: Any) -> int:
        """Return the bytes queued for a peer, so that bulk senders can back off."""
        connection = self._established.get(node.id)
        return 0 if connection is None else connection.unsent

    # Methods called by Raft

    def pack(self, message: dict[str, Any]) -> list[bytes]:
        """Encode a message as frames."""
        return self._encoder.encode_message(self._outgoing(message))

    def send_packed(self, node: Any, packed: list[bytes]) -> bool:
        """Send frames. Return False if the peer is disconnected or its queue overflows."""
        connection = self._established.get(node.id)
        return connection is not None and connection.send(packed)

    def probe_host(self, node: Any) -> bool:
        """Rely on TCP's acknowledgement of a ping."""
        connection = self._established.get(node.id)
        return connection is None or connection.probe_host(self._ping)

    def probe_address(self, replica_id: str) -> bool:
        """Dial even a connected peer, because a connection that it opened proves no address."""
        node = self._nodes.get(replica_id)
        if node is None:
            return False
        if self._answered_at.get(replica_id) == node.address:
            return True
        if replica_id in self._established and replica_id not in self._dialling:
            self._connect(replica_id)
        return False

    def announce(self, cause: str) -> None:
        """Send the cause in a ping, since earlier releases warn of an unknown message type."""
        frame = self._encoder.encode_frame({"type": "ping", "leaving": cause})
        for connection in list(self._established.values()):
            connection.send([frame])

    def addNode(self, node: Any) -> None:  # noqa: N802
        """Add a member or update its address."""
        previous = self._nodes.get(node.id)
        self._nodes[node.id] = node
        self._non_members.remove(node.id)
        if previous is None and node.id in self._established:
            self.notify_connected(node.id)  # already connected as a non-member
        if previous is not None and previous.address != node.address:
            self._disconnect(node.id, "moved")
        if self._is_open:
            self._disconnected_since.setdefault(node.id, self._clock.monotonic())
            self._dial(node.id)

    def dropNode(self, node: Any) -> None:  # noqa: N802
        """Remove and disconnect a member."""
        self._disconnect(node.id, "removed")
        for by_peer in (self._nodes, self._failures, self._disconnected_since, self._answered_at):
            by_peer.pop(node.id, None)

    def destroy(self) -> None:
        """Close the listener and all connections without notifying Raft."""
        self.clear_callbacks()
        self._is_open = False
        self._stop_listening()
        if self._check_timer is not None:
            self._check_timer.cancel()
        for timer in self._redials.values():
            timer.cancel()
        for connection in [
            *self._handshaking,
            *self._dialling.values(),
            *self._established.values(),
        ]:
            connection.close("stopping", "this replica is shutting down")

    # Connection callbacks

    def build_hello(self, peer: str) -> bytes:
        """Return the hello frame for a peer."""
        return self._encoder.encode_frame(
            {
                "type": "hello",
                "version": VERSION,
                "oldest": OLDEST_VERSION,
                "cluster_id": self.cluster_id,
                "from": self.replica_id,
                "to": peer,
                "term": self._term(),
            }
        )

    def check_hello(self, connection: PeerConnection, hello: dict[str, Any]) -> str:
        """Return the reason to refuse a peer, or empty. The certificate is authoritative."""
        if hello["oldest"] > VERSION or hello["version"] < OLDEST_VERSION:
            return "other_version"
        if hello["cluster_id"] != self.cluster_id:
            return "other_cluster"
        if self._security is not None:
            identity = connection.channel.identity
            if identity is None or identity.role != REPLICA:
                return "not_a_replica"
            if identity.cluster_id != self.cluster_id:
                return "other_cluster"
            if identity.name != hello["from"]:
                return "other_name"
            if self._is_revoked(connection):
                return "revoked"
        if hello["to"] != self.replica_id or connection.dialled not in ("", hello["from"]):
            return "other_name"
        # An empty replica is in term 0 and may join anything.
        terms = self._term(), hello.get("term", 1)
        if min(terms) and max(terms) - min(terms) > TERM_DISTANCE_MAX:
            return "other_restore"
        if hello["from"] not in self._nodes and not self._non_members.can_connect(hello["from"]):
            return "not_a_member"
        return ""

    def on_established(self, connection: PeerConnection) -> None:
        """Register a connection, replacing any older one to the same peer."""
        self._handshaking.pop(connection, None)
        self._dialling.pop(connection.peer, None)
        self._failures.pop(connection.peer, None)
        self._disconnected_since.pop(connection.peer, None)
        old = self._established.pop(connection.peer, None)
        if old is not None:
            if old.channel.serial != connection.channel.serial or self._is_outdated(old):
                # Raft is not told, because a follower that loses its leader starts an election.
                old.close("renewed", "a certificate was renewed")
            else:
                old.close("replaced", "the peer opened a new connection")
                self.notify_disconnected(connection.peer)
        self._established[connection.peer] = connection
        if connection.peer not in self._nodes:
            self._non_members.add(connection.peer)
        elif connection.dialled:
            self._answered_at[connection.peer] = self._nodes[connection.peer].address
        self.on_announcement(connection.peer, "")
        self.notify_connected(connection.peer)

    def on_peer_message(self, connection: PeerConnection, message: dict[str, Any]) -> None:
        """Deliver a message to Raft. Pings and repeated hellos only show liveness."""
        kind = message["type"]
        if self._is_revoked(connection):
            connection.close("revoked", "the peer's certificate has been revoked")
            return
        if kind == "ping" and "leaving" in message:
            self.on_announcement(connection.peer, message["leaving"])
        if kind in ("ping", "hello"):
            return
        node = self._nodes.get(connection.peer) or self._non_members.admit_message(
            connection.peer, kind
        )
        if node is None:
            return  # not permitted from a non-member
        if not self.deliver(node, message):
            connection.close("stopping", "this replica has stopped")

    def on_bad_message(self, connection: PeerConnection, error: BadMessage) -> None:
        """Count and log an invalid message."""
        self._record_failure("dropped", error.reason, f"{connection.peer}: {error}")

    def on_read_complete(self, connection: PeerConnection) -> None:  # noqa: ARG002 - required by the protocol
        """Notify Raft that a batch of messages is complete."""
        self.on_messages_delivered()

    def on_connection_closed(self, connection: PeerConnection, reason: str, problem: str) -> None:
        """Unregister a connection and schedule a reconnect if needed."""
        self._handshaking.pop(connection, None)
        peer = connection.peer or connection.dialled
        was_established = self._established.get(peer) is connection
        if self._dialling.get(peer) is connection:
            del self._dialling[peer]
        if reason in ("stopping", "renewed"):
            self._established.pop(peer, None)
            return
        kind = "lost" if connection.is_established else "refused"
        self._record_failure(
            kind, reason, f"{peer or 'unknown peer'} at {connection.address}: {problem}"
        )
        if was_established:
            del self._established[peer]
            self._non_members.remove(peer)
            if peer in self._nodes:
                self._disconnected_since[peer] = self._clock.monotonic()
            self.on_connection_lost(peer, problem)
            if reason in ("silent", "too_slow"):
                self.on_timeout(peer)
            self.notify_disconnected(peer)
        if was_established or connection.dialled:
            self._dial_later(connection.dialled or peer)

    # Connection lifecycle

    def _is_revoked(self, connection: PeerConnection) -> bool:
        return self._security is not None and connection.channel.serial in self._security.revoked()

    def _is_outdated(self, connection: PeerConnection) -> bool:
        return self._security is not None and not self._security.is_current(connection.channel)

    def _renew_connections(self) -> None:
        """Dial the peers that know an old certificate. Its connection stays until that succeeds."""
        if self._security is None:
            return
        self._security.reload()
        overdue = self._outdated
        self._outdated = [
            peer for peer, each in self._established.items() if self._is_outdated(each)
        ]
        for peer in self._outdated:
            # The lower id goes first, because simultaneous connections would replace each other.
            is_due = self.replica_id < peer or peer in overdue
            if is_due and peer in self._nodes and peer not in self._dialling:
                self._connect(peer)

    def _create_channel(self, *, server: bool) -> Channel:
        return (
            PlainChannel() if self._security is None else self._security.new_channel(server=server)
        )

    def _admit(self, address: str) -> PeerConnection | None:
        """Accept an inbound connection, subject to the rate and handshake limits."""
        if not self._accept_limiter.allow(address):
            self._record_failure(
                "refused", "too_many", f"{address} exceeded the connection rate limit"
            )
            return None
        if len(self._handshaking) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshaking))
            oldest.close("crowded_out", "too many concurrent handshakes")
        connection = PeerConnection(
            self, self._create_channel(server=True), self._clock, dialled="", address=address
        )
        self._handshaking[connection] = None
        return connection

    def _accept_failed(self, error: OSError) -> None:
        self._record_failure("refused", "no_resources", f"cannot accept a connection: {error}")

    def _dial(self, peer: str, *, is_fallback: bool = False) -> None:
        """Dial a disconnected peer if our id is lower, or regardless of id as a fallback."""
        timer = self._redials.pop(peer, None)
        if timer is not None:
            timer.cancel()
        node = self._nodes.get(peer)
        if (
            not self._is_open
            or node is None
            or (self.replica_id > peer and not is_fallback)
            or peer in self._established
            or peer in self._dialling
        ):
            return
        self._connect(peer)

    def _connect(self, peer: str) -> None:
        host, port = self._nodes[peer].address
        channel = self._create_channel(server=False)
        connection = PeerConnection(
            self, channel, self._clock, dialled=peer, address=f"{host}:{port}"
        )
        self._dialling[peer] = connection
        connection.cancel_dial = self._net.connect(host, port, connection)

    def _dial_later(self, peer: str) -> None:
        """Schedule a reconnect with exponential backoff and jitter."""
        if not self._is_open or peer in self._redials or peer not in self._nodes:
            return
        failures = self._failures[peer] = self._failures.get(peer, 0) + 1
        seconds = min(REDIAL_SECONDS_MAX, REDIAL_SECONDS * 2 ** min(failures - 1, 10))
        seconds *= 0.5 + self._rng.random() / 2
        self._redials[peer] = self._clock.call_later(seconds, lambda: self._dial(peer))

    def _disconnect(self, peer: str, reason: str) -> None:
        timer = self._redials.pop(peer, None)
        if timer is not None:
            timer.cancel()
        for connection in (self._dialling.get(peer), self._established.get(peer)):
            if connection is not None:
                connection.close(reason, "the cluster membership has changed")

    def _check_connections(self) -> None:
        """Check timeouts and dial missing peers. A late call indicates a local stall."""
        now = self._clock.monotonic()
        connections = [*self._handshaking, *self._dialling.values(), *self._established.values()]
        if now - self._checked_at > CHECK_SECONDS + STALL_SECONDS:
            for connection in connections:
                connection.extend_timeouts(now)
        self._checked_at = now
        for connection in connections:
            if not connection.is_closed:
                connection.check_timeouts(now, self._ping)
        for peer, since in list(self._disconnected_since.items()):
            if now - since > FALLBACK_DIAL_SECONDS and peer not in self._redials:
                self._dial(peer, is_fallback=True)
        if self._is_open:
            self._renew_connections()
            self._check_timer = self._clock.call_later(CHECK_SECONDS, self._check_connections)

    def _record_failure(self, kind: str, reason: str, text: str) -> None:
        """Count a failure and log it, rate-limited per reason."""
        self._count(kind, reason)
        now = self._clock.monotonic()
        if now - self._logged_at.get((kind, reason), -LOG_SECONDS) >= LOG_SECONDS:
            self._logged_at[kind, reason] = now
            level = logging.DEBUG if reason in _ROUTINE_REASONS else logging.WARNING
            logger.log(level, "Raft transport: %s (%s): %s", kind, reason, text)
