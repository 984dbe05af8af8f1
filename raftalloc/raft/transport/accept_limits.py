"""Limits on incoming connections and on peers outside the known configuration.

A replica that missed a membership change may not know the current leader. Unless it has a known
leader, it therefore accepts appends, snapshots and vote requests from a few non-member peers with
replica certificates. This is why a removed replica's certificate must be revoked.
"""

import ipaddress
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock

BURST: Final = 64.0
PER_SECOND: Final = 32.0
ADDRESSES_MAX: Final = 4_096
NON_MEMBERS_MAX: Final = 8
"""Limit on connected non-members, enough for every peer of a joining replica."""
REPLICATION_TYPES: Final = frozenset(("append_entries", "snapshot_chunk"))
"""Message types that a leader sends, which are not rate-limited."""
ELECTION_TYPES: Final = frozenset(("request_vote", "pre_vote", "timeout_now"))


class AcceptRateLimiter:
    """A token bucket per address (per /64 for IPv6), checked before the TLS handshake.

    A handshake costs about a millisecond of CPU; closing a connection costs microseconds. A flood
    from a member's own address can delay its reconnection, but does not affect established
    connections.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def allow(self, address: str) -> bool:
        """Take a token for this address, or return False if none is left. O(1)."""
        now = self._clock.monotonic()
        key = _bucket_key(address)
        tokens, updated_at = self._buckets.pop(key, (BURST, now))
        tokens = min(BURST, tokens + (now - updated_at) * PER_SECOND)
        admitted = tokens >= 1.0
        self._buckets[key] = (tokens - 1.0 if admitted else tokens, now)
        if len(self._buckets) > ADDRESSES_MAX:
            self._buckets.popitem(last=False)
        return admitted


def _bucket_key(address: str) -> str:
    if ":" not in address:
        return address
    bits = int(ipaddress.IPv6Address(address.partition("%")[0])) >> 64
    return f"{bits:x}/64"


class NonMemberPeers:
    """Connected replicas of this cluster that are not in the local configuration.

    A replica that missed a membership change may only be able to learn of it from the new member
    (Raft dissertation, 4.2.3). A few peers with valid replica certificates may therefore send
    appends, snapshots and rate-limited election messages. They are sent only responses, and
    `HandlersMixin.handle` keeps them from disrupting an active leader.
    """

    def __init__(self, clock: Clock, make_node: Callable[[str], Any]) -> None:
        """Use `make_node` to create each peer's node. It returns None to refuse non-members."""
        self._make_node = make_node
        self._limiter = AcceptRateLimiter(clock)
        self._nodes: dict[str, Any] = {}

    def can_connect(self, replica_id: str) -> bool:
        """Return whether a non-member may connect or reconnect."""
        if replica_id in self._nodes:
            return True
        return len(self._nodes) < NON_MEMBERS_MAX and self._make_node(replica_id) is not None

    def add(self, replica_id: str) -> None:
        """Register a connected non-member."""
        self._nodes[replica_id] = self._make_node(replica_id)

    def remove(self, replica_id: str) -> None:
        """Unregister a peer that disconnected or became a member."""
        self._nodes.pop(replica_id, None)

    def admit_message(self, replica_id: str, kind: str) -> Any:
        """Return the sender's node, or None if the message must be dropped."""
        node = self._nodes.get(replica_id)
        if kind in REPLICATION_TYPES or (
            kind in ELECTION_TYPES and self._limiter.allow(replica_id)
        ):
            return node
        return None
