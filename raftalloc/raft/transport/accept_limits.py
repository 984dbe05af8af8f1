"""Who may knock: a bound on how often an address may try, so that strangers cost next to nothing.

A handshake costs about a millisecond of CPU; taking a connection and closing it at once, some microseconds. Each
address (IPv6: each /64) has a bucket of tokens; members that restart need a few, strangers that try thousands of times
find it empty. Those who flood from a member's own address can put off that member's next connection as long as they go
on, but touch no link that is there.

Replicas of this group that are no members as far as is known here: they may say what Raft cannot do without.

A member that was away while another was added does not know that one, and may yet need it: it may lead by now, or
stand, and be the only one that has the entry which says who it is. Requests are good whoever makes them (Raft
dissertation, 4.2.3), so a replica with a certificate of this group may link as a guest: its appends, snapshots and
questions for votes reach the engine (which obeys them only where no leader that it knows is heard: `Handlers.handle`),
and it is answered. Nothing else of it is heard, and nothing is sent to it but answers. There are a few at most, and
they ask for votes no oftener than a member would have reason to.
"""

from __future__ import annotations

import ipaddress
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import Clock

BURST: Final = 64.0
PER_SECOND: Final = 32.0
ADDRESSES_MAX: Final = 4_096


class Doorman:
    """Remembers the addresses that tried lately."""

    def __init__(self, clock: Clock) -> None:
        """Nobody has tried yet."""
        self._clock = clock
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def admits(self, address: str) -> bool:
        """Whether another try of this address may go on to a handshake. O(1)."""
        now = self._clock.monotonic()
        key = _key_of(address)
        tokens, at = self._buckets.pop(key, (BURST, now))
        tokens = min(BURST, tokens + (now - at) * PER_SECOND)
        admitted = tokens >= 1.0
        self._buckets[key] = (tokens - 1.0 if admitted else tokens, now)
        if len(self._buckets) > ADDRESSES_MAX:
            self._buckets.popitem(last=False)
        return admitted


def _key_of(address: str) -> str:
    if ":" not in address:
        return address
    bits = int(ipaddress.IPv6Address(address.partition("%")[0])) >> 64
    return f"{bits:x}/64"


GUESTS_MAX: Final = 8
"""At a time; a group has nine seats at most."""
LEADS: Final = frozenset(("append_entries", "snapshot_chunk"))
"""What a leader sends: as much as the log takes."""
ASKS: Final = frozenset(("request_vote", "pre_vote", "timeout_now"))


class Guests:
    """Those that are linked."""

    def __init__(self, clock: Clock, node_of: Callable[[str], Any]) -> None:
        """node_of: makes the engine's node of a replica; None where it takes no guests."""
        self._node_of = node_of
        self._bucket = Doorman(clock)
        self._nodes: dict[str, Any] = {}

    def admits(self, replica_id: str) -> bool:
        """Whether it may come, or come again."""
        if replica_id in self._nodes:
            return True
        return len(self._nodes) < GUESTS_MAX and self._node_of(replica_id) is not None

    def enter(self, replica_id: str) -> None:
        """It is linked."""
        self._nodes[replica_id] = self._node_of(replica_id)

    def leave(self, replica_id: str) -> None:
        """Its link is gone, or it is a member now."""
        self._nodes.pop(replica_id, None)

    def hears(self, replica_id: str, kind: str) -> Any:
        """The node that a message of this kind is of; None where it is not to be heard."""
        node = self._nodes.get(replica_id)
        if kind in LEADS or (kind in ASKS and self._bucket.admits(replica_id)):
            return node
        return None
