"""In-process transport for embedded mode and tests.

`LocalNetwork` replaces `ports.Net`. Messages arrive in order on the next event loop iteration, and
tests can create and heal partitions.
"""

from typing import TYPE_CHECKING, Any

from raftalloc.raft.transport.base import Transport

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.runtime.ports import Clock


class LocalNetwork:
    """Routes messages between the replicas of one process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._transports: dict[str, LocalTransport] = {}
        self._cut: set[frozenset[str]] = set()

    def can_bind(self, host: str, port: int) -> bool:  # noqa: ARG002 - the port's signature
        """Return True: no ports are used."""
        return True

    def transport(self, replica_id: str, nodes: Mapping[str, Any]) -> LocalTransport:
        """Create the transport for a replica whose peers are `nodes`."""
        return LocalTransport(self, replica_id, nodes)

    def cut(self, one: str, other: str) -> None:
        """Partition two replicas from each other and notify both."""
        self._cut.add(frozenset((one, other)))
        for local_id, remote_id in ((one, other), (other, one)):
            if local_id in self._transports and remote_id in self._transports:
                self.notify_connection_lost(local_id, remote_id)

    def heal(self) -> None:
        """Remove all partitions."""
        cut = self._cut
        self._cut = set()
        for link in cut:
            one, other = sorted(link)
            if one in self._transports and other in self._transports:
                self._transports[one].notify_connected(other)
                self._transports[other].notify_connected(one)

    def isolate(self, replica_id: str) -> None:
        """Partition one replica from all others."""
        for other in list(self._transports):
            if other != replica_id:
                self.cut(replica_id, other)

    def is_reachable(self, one: str, other: str) -> bool:
        """Return whether both replicas are attached and not partitioned."""
        return (
            one in self._transports
            and other in self._transports
            and frozenset((one, other)) not in self._cut
        )

    def probe_host(self, sender: str, receiver: str) -> bool:  # noqa: ARG002 - for the overrides
        """Return True: a partition is reported at once."""
        return True

    def join(self, transport: LocalTransport) -> None:
        """Attach a transport and connect it to all reachable peers."""
        local_id = transport.replica_id
        assert local_id not in self._transports, f"duplicate replica id {local_id}"
        self._transports[local_id] = transport
        for remote_id, other in self._transports.items():
            if remote_id != local_id and self.is_reachable(local_id, remote_id):
                transport.notify_connected(remote_id)
                other.notify_connected(local_id)

    def leave(self, replica_id: str) -> None:
        """Detach a replica and notify its peers."""
        if self._transports.pop(replica_id, None) is not None:
            for other in list(self._transports):
                self.notify_connection_lost(other, replica_id)

    def notify_connection_lost(self, local_id: str, remote_id: str) -> None:
        """Notify `local_id` that its connection to `remote_id` is lost."""
        self._transports[local_id].notify_disconnected(remote_id)

    def send(self, sender: str, receiver: str, message: dict[str, Any]) -> bool:
        """Deliver on the next loop iteration, if the receiver is still reachable then."""
        if not self.is_reachable(sender, receiver):
            return False
        target = self._transports[receiver]

        def deliver() -> None:
            if self.is_reachable(sender, receiver) and self._transports[receiver] is target:
                target.receive(sender, message)

        self._clock.call_soon(deliver)
        return True


class LocalTransport(Transport):
    """One replica's endpoint on a `LocalNetwork`."""

    def __init__(self, network: LocalNetwork, replica_id: str, nodes: Mapping[str, Any]) -> None:
        super().__init__(replica_id, nodes)
        self._network = network

    def open(
        self,
        outgoing: Callable[[dict[str, Any]], dict[str, Any]],
        on_event: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """Join the network."""
        super().open(outgoing, on_event, on_error)
        self._network.join(self)

    def receive(self, sender: str, message: dict[str, Any]) -> None:
        """Deliver an incoming message to Raft."""
        node = self._nodes.get(sender) or self.make_non_member(sender)
        if self.deliver(node, message):
            self.on_messages_delivered()

    # Methods called by Raft

    def addNode(self, node: Any) -> None:  # noqa: N802
        """Add a member."""
        self._nodes[node.id] = node
        if self._network.is_reachable(self.replica_id, node.id):
            self.notify_connected(node.id)

    def dropNode(self, node: Any) -> None:  # noqa: N802
        """Remove a member."""
        self.notify_disconnected(node.id)
        self._nodes.pop(node.id, None)

    def pack(self, message: dict[str, Any]) -> dict[str, Any]:
        """Add the outgoing fields. No serialization is needed."""
        return self._outgoing(message)

    def send_packed(self, node: Any, packed: dict[str, Any]) -> bool:
        """Send a message. Return False if the peer is unreachable."""
        return self._network.send(self.replica_id, node.id, packed)

    def probe_host(self, node: Any) -> bool:
        """Ask the network, which may simulate a failed host."""
        return self._network.probe_host(self.replica_id, node.id)

    def destroy(self) -> None:
        """Leave the network."""
        self.clear_callbacks()
        self._network.leave(self.replica_id)
