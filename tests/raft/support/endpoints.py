"""TCP transports that record the messages they receive."""

from collections import Counter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftalloc.raft.transport.tcp import TcpTransport
from raftalloc.runtime.system import SystemClock, SystemNet, SystemRng
from raftalloc.security.contexts import TlsContexts
from tools.support.certificates import Authority

if TYPE_CHECKING:
    pass

CLOCK = SystemClock()


def connected_peers(transport: TcpTransport) -> tuple[str, ...]:
    """Return the IDs of the peers with an established connection."""
    return tuple(transport._established)


class Endpoint:
    """One member's transport, with a record of its callbacks."""

    def __init__(self, authority: Authority, name: str, ports: dict[str, int], others: str) -> None:
        self.received: list[tuple[str, int]] = []
        self.connection_events: list[str] = []
        self.counters: Counter[tuple[str, str]] = Counter()
        self.errors: list[Exception] = []
        self.transport = TcpTransport(
            cluster_id="g",
            replica_id=name,
            address=("127.0.0.1", ports[name]),
            nodes={other: node(other, ports[other]) for other in others},
            net=SystemNet(),
            clock=CLOCK,
            rng=SystemRng(),
            security=TlsContexts(authority.replica(name)),
            body_bytes_max=1 << 20,
            count=lambda kind, reason: self.counters.update([(kind, reason)]),
        )
        self.transport.setOnMessageReceivedCallback(self._on_message)
        self.transport.setOnNodeConnectedCallback(
            lambda peer: self.connection_events.append(f"+{peer.id}")
        )
        self.transport.setOnNodeDisconnectedCallback(
            lambda peer: self.connection_events.append(f"-{peer.id}")
        )

    def _on_message(self, peer: Any, message: dict[str, Any]) -> None:
        if message["term"] == 666:
            raise ValueError("a bug")
        self.received.append((peer.id, message["term"]))

    def open(self) -> None:
        self.transport.open(lambda message: message, lambda: None, self.errors.append)


def node(name: str, port: int) -> Any:
    return SimpleNamespace(id=name, address=("127.0.0.1", port))
