"""Base class of `TcpTransport` and `LocalTransport`, compatible with pysyncobj's transport."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

Message = dict[str, Any]


class Transport:
    """Holds the peer nodes, keyed by replica id, and the callbacks into Raft."""

    ready = True

    def __init__(self, replica_id: str, nodes: Mapping[str, Any]) -> None:
        self.replica_id = replica_id
        self._nodes = dict(nodes)
        self.make_non_member: Callable[[str], Any] = lambda _replica_id: None
        """Creates the node for a replica of this cluster that is not in the local configuration."""
        self._outgoing: Callable[[Message], Message] = lambda message: message
        self._on_event: Callable[[], None] = lambda: None
        self.on_messages_delivered: Callable[[], None] = lambda: None
        """Called after all messages that arrived together have been delivered."""
        self.on_announcement: Callable[[str, str], None] = lambda _replica_id, _cause: None
        """Receives the cause that a peer passed to `announce`, or "" for a new connection."""
        self.on_connection_lost: Callable[[str, str], None] = lambda _replica_id, _problem: None
        self.on_timeout: Callable[[str], None] = lambda _replica_id: None
        """Follows `on_connection_lost` if the connection had stopped delivering data."""
        self._on_error: Callable[[Exception], None] | None = None
        self._on_message: Callable[[Any, Message], None] | None = None
        self._on_connected: Callable[[Any], None] | None = None
        self._on_disconnected: Callable[[Any], None] | None = None

    def open(
        self,
        outgoing: Callable[[Message], Message],
        on_event: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """Join the network, or raise `OSError`. `outgoing` may add fields to sent messages."""
        self._outgoing = outgoing
        self._on_event = on_event
        self._on_error = on_error

    def pack(self, message: Message) -> Any:
        """Encode a message for a later `send_packed`."""
        raise NotImplementedError

    def send_packed(self, node: Any, packed: Any) -> bool:
        """Send an encoded message. Return False if it was dropped."""
        raise NotImplementedError

    def send(self, node: Any, message: Message) -> bool:
        """Encode and send a message."""
        return self.send_packed(node, self.pack(message))

    def probe_host(self, node: Any) -> bool:  # noqa: ARG002 - for the overrides
        """Probe a connected peer's host, and return False if it has not answered an earlier probe.

        The kernel answers, so a busy or paused process still counts as reachable.
        """
        return True

    def probe_address(self, replica_id: str) -> bool:  # noqa: ARG002 - for the overrides
        """Return whether a peer has answered at its address. If not, try it in the background."""
        return True

    def announce(self, cause: str) -> None:
        """Tell the connected peers why this replica is about to stop leading or running."""

    def deliver(self, node: Any, message: Message) -> bool:
        """Pass a message to Raft. Return False if Raft has stopped or failed to handle it."""
        if self._on_message is None:
            return False
        try:
            self._on_message(node, message)
        except Exception as error:
            # This is the event loop boundary: report the error so that the node stops.
            if self._on_error is None:
                raise
            self._on_error(error)
            return False
        return True

    def notify_connected(self, replica_id: str) -> None:
        """Notify Raft that a peer has connected."""
        node = self._nodes.get(replica_id)
        if node is not None and self._on_connected is not None:
            self._on_connected(node)
            self._on_event()

    def notify_disconnected(self, replica_id: str) -> None:
        """Notify Raft that a peer has disconnected."""
        node = self._nodes.get(replica_id)
        if node is not None and self._on_disconnected is not None:
            self._on_disconnected(node)

    def clear_callbacks(self) -> None:
        """Stop reporting messages and connection changes."""
        self._on_message = self._on_connected = self._on_disconnected = None

    # Methods called by pysyncobj

    def setOnMessageReceivedCallback(self, callback: Callable[..., Any] | None) -> None:  # noqa: N802
        """Set the callback for incoming messages."""
        self._on_message = callback

    def setOnNodeConnectedCallback(self, callback: Callable[..., Any] | None) -> None:  # noqa: N802
        """Set the callback for new connections."""
        self._on_connected = callback

    def setOnNodeDisconnectedCallback(self, callback: Callable[..., Any] | None) -> None:  # noqa: N802
        """Set the callback for lost connections."""
        self._on_disconnected = callback

    def setOnReadonlyNodeConnectedCallback(self, callback: object) -> None:  # noqa: N802
        """Do nothing: read-only nodes are unsupported."""

    def setOnReadonlyNodeDisconnectedCallback(self, callback: object) -> None:  # noqa: N802
        """Do nothing: read-only nodes are unsupported."""

    def setOnUtilityMessageCallback(self, message: str, callback: object) -> None:  # noqa: N802
        """Do nothing: utility commands are unsupported."""

    def tryGetReady(self) -> None:  # noqa: N802
        """Do nothing: the transport is always ready."""

    def waitReady(self) -> None:  # noqa: N802
        """Do nothing: the transport is always ready."""
