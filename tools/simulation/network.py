"""A simulated network with delay, loss, duplication, reordering, resets and one-way partitions.

In stream mode it behaves like TCP: messages stay in order, a reset loses those in flight and
notifies both ends, and a partition delays them until it heals. In datagram mode any message may be
silently lost, duplicated or reordered.
"""

import contextvars
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftalloc.raft.transport.frames import Assembler, Encoder, decode
from raftalloc.raft.transport.memory import LocalNetwork
from tools.simulation.clock import CURRENT

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.transport.memory import LocalTransport
    from tools.simulation.clock import ReplicaClock
    from tools.simulation.loop import VirtualLoop
    from tools.simulation.rng import RandomSource

FAST_SECONDS = (0.0002, 0.002)
FRAME_BYTES_MAX = 64 << 20


@dataclass(slots=True)
class NetworkConditions:
    """The network's mode and its fault probabilities per message."""

    is_stream: bool = True
    loss: float = 0.0
    duplication: float = 0.0
    slow: float = 0.0
    slow_seconds: float = 0.5


class SimNetwork(LocalNetwork):
    """The network between simulated replicas. `clocks` maps each to its current process."""

    def __init__(self, loop: VirtualLoop, clock: ReplicaClock, rng: RandomSource) -> None:
        super().__init__(clock)
        self.conditions = NetworkConditions()
        self.clocks: dict[str, ReplicaClock] = {}
        self.on_sent: Callable[[str, str, dict[str, Any]], None] = lambda *_: None
        self.on_delivered: Callable[[str, str, dict[str, Any], bytes], None] = lambda *_: None
        """Called with the sender, receiver, message and encoded frame."""
        self.delivered = 0
        self.blocked_apis: set[str] = set()
        """The replicas whose API port neither clients nor peers can reach."""
        self._loop = loop
        self._context = contextvars.copy_context()
        self._assembler = Assembler(
            header_bytes_max=FRAME_BYTES_MAX, body_bytes_max=FRAME_BYTES_MAX
        )
        self._rng = rng
        self._encoder = Encoder()
        self._blocked_routes: set[tuple[str, str]] = set()
        self._unanswered: set[tuple[str, str]] = set()
        self._disconnected: set[frozenset[str]] = set()
        self._epochs: dict[frozenset[str], int] = {}
        self._arrivals: dict[tuple[str, str], float] = {}
        self._held: dict[tuple[str, str], list[tuple[int, LocalTransport, bytes]]] = {}

    def is_reachable(self, one: str, other: str) -> bool:
        """Return whether the two are connected. A partition does not close a connection."""
        return (
            one in self._transports
            and other in self._transports
            and frozenset((one, other)) not in self._disconnected
        )

    def join(self, transport: LocalTransport) -> None:
        for other in self._transports:
            self._next_epoch(transport.replica_id, other)
        super().join(transport)

    def leave(self, replica_id: str) -> None:
        super().leave(replica_id)
        for other in self._transports:
            self._next_epoch(replica_id, other)

    def probe_host(self, sender: str, receiver: str) -> bool:
        """Fail from the second probe across a partition. A lossy network also gives false alarms."""
        route = (sender, receiver)
        if self._blocked_routes.isdisjoint((route, (receiver, sender))):
            self._unanswered.discard(route)
            return not self._rng.happens(self.conditions.loss)
        is_first = route not in self._unanswered
        self._unanswered.add(route)
        return is_first

    def block_route(self, sender: str, receiver: str) -> None:
        """Block messages in one direction until `heal_partitions`."""
        self._blocked_routes.add((sender, receiver))

    def heal_partitions(self) -> None:
        """Unblock all routes and deliver the messages that they held."""
        self._blocked_routes.clear()
        held, self._held = self._held, {}
        for (sender, receiver), messages in held.items():
            for epoch, target, data in messages:
                self._loop.call_later(
                    self._rng.uniform(*FAST_SECONDS) if not self.conditions.is_stream else 0.0,
                    self._arrive, sender, receiver, epoch, target, data,
                )  # fmt: skip

    def disconnect(self, one: str, other: str) -> None:
        """Reset a connection, losing the messages in flight and notifying both ends."""
        pair = frozenset((one, other))
        if not self.is_reachable(one, other):
            return
        self._next_epoch(one, other)
        self._disconnected.add(pair)
        self.notify_connection_lost(one, other)
        self.notify_connection_lost(other, one)

    def notify_connection_lost(self, local_id: str, remote_id: str) -> None:
        """Notify the replica in its own context, so that it reads its own clock."""
        clock = self.clocks[local_id]
        if CURRENT.get(None) is clock:
            super().notify_connection_lost(local_id, remote_id)
        else:
            clock.context.run(super().notify_connection_lost, local_id, remote_id)

    def reconnect(self, one: str, other: str) -> None:
        """Restore a connection after `disconnect`."""
        pair = frozenset((one, other))
        if pair in self._disconnected:
            self._disconnected.discard(pair)
            if self.is_reachable(one, other):
                self._transports[one].notify_connected(other)
                self._transports[other].notify_connected(one)

    def restore_all(self) -> None:
        """Restore all connections and heal all partitions."""
        for pair in sorted(tuple(sorted(pair)) for pair in self._disconnected):
            self.reconnect(*pair)
        self.heal_partitions()

    def send(self, sender: str, receiver: str, message: Any) -> bool:
        """Send the message as encoded frames, each of which may be lost or delayed."""
        if not self.is_reachable(sender, receiver):
            return False
        self.on_sent(sender, receiver, message)
        target = self._transports[receiver]
        conditions, rng = self.conditions, self._rng
        for data in self._encoder.encode_message(message):
            copies = 1
            if not conditions.is_stream:
                lost, duplicated = rng.happens(conditions.loss), rng.happens(conditions.duplication)
                copies = 0 if lost else 2 if duplicated else 1
            for _ in range(copies):
                self._post(sender, receiver, target, data)
        return True

    def _post(self, sender: str, receiver: str, target: LocalTransport, data: bytes) -> None:
        delay = self._rng.uniform(*FAST_SECONDS)
        if self._rng.happens(self.conditions.slow):
            delay += self._rng.uniform(0.01, self.conditions.slow_seconds)
        when = self._loop.now + delay
        if self.conditions.is_stream:
            route = (sender, receiver)
            when = max(when, self._arrivals.get(route, 0.0))
            self._arrivals[route] = when
        epoch = self._epochs.get(frozenset((sender, receiver)), 0)
        self._loop.call_at(
            when, self._arrive, sender, receiver, epoch, target, data, context=self._context
        )

    def _arrive(
        self, sender: str, receiver: str, epoch: int, target: LocalTransport, data: bytes
    ) -> None:
        if self._transports.get(receiver) is not target:
            return  # the process that it was sent to has died
        pair = frozenset((sender, receiver))
        if self.conditions.is_stream and self._epochs.get(pair, 0) != epoch:
            return
        if (sender, receiver) in self._blocked_routes:
            if self.conditions.is_stream:
                self._held.setdefault((sender, receiver), []).append((epoch, target, data))
            return
        self.clocks[receiver].call_soon(lambda: self._deliver(sender, receiver, target, data))

    def _deliver(self, sender: str, receiver: str, target: LocalTransport, data: bytes) -> None:
        if self._transports.get(receiver) is not target:
            return
        self.delivered += 1
        for head, body in self._assembler.feed(data):
            message = decode(head, body)
            target.receive(sender, message)
            self.on_delivered(sender, receiver, message, data)

    def _next_epoch(self, one: str, other: str) -> None:
        pair = frozenset((one, other))
        self._epochs[pair] = self._epochs.get(pair, 0) + 1
        for route in ((one, other), (other, one)):
            self._arrivals.pop(route, None)
            self._held.pop(route, None)
