"""Route calls to the leader if known, otherwise to each endpoint in turn.

Responses name the leader in their trailing metadata, which saves later calls a forwarding hop. A
failed address is avoided for `AVOID_S` even if reported as leader, because followers keep reporting
a dead leader until the next election. The exception is one that only lacked a leader, and may have
been elected since. A leader that is not a configured endpoint is used only once a connection to it
is open: behind a load balancer, it may be unreachable.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.status import LEADER
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.client.rpc.transport import Transport

AVOID_S: Final = 0.5
ADDRESSES_MAX: Final = 32
"""Number of transports at which hints naming new leader addresses are ignored."""


class Router:
    """Tracks replica addresses and their transports. Use from one event loop at a time."""

    def __init__(
        self,
        endpoints: Sequence[str],
        connect: Callable[[str], Transport],
        now: Callable[[], float],
        *,
        follows_hints: bool = True,
        is_connected: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """Take addresses in preference order, a transport factory and a monotonic clock.

        `is_connected` tests the transport to an address, and starts connecting if needed.
        """
        if not endpoints:
            raise InvalidRequest(
                "endpoints", "is empty", 'specify at least one address, such as "127.0.0.1:7001"'
            )
        self._endpoints = list(dict.fromkeys(endpoints))
        self._connect = connect
        self._now = now
        self._follows_hints = follows_hints
        self._is_connected = is_connected
        self._transports: dict[str, Transport] = {}
        self._avoid_until: dict[str, float] = {}
        self._leaderless: set[str] = set()
        self._next = 0
        self.leader = ""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The configured addresses."""
        return tuple(self._endpoints)

    @property
    def followers(self) -> tuple[str, ...]:
        """Non-leader endpoints with no recent failure; empty if the leader is unknown."""
        others = (endpoint for endpoint in self._endpoints if endpoint != self.leader)
        return (
            tuple(endpoint for endpoint in others if not self._failed_recently(endpoint))
            if self.leader
            else ()
        )

    def pick(self) -> str:
        """Return the leader or else the current endpoint, avoiding recent failures."""
        if self.leader and not self._failed_recently(self.leader):
            return self.leader
        for offset in range(len(self._endpoints)):
            endpoint = self._endpoints[(self._next + offset) % len(self._endpoints)]
            if not self._failed_recently(endpoint):
                return endpoint
        return self._endpoints[self._next % len(self._endpoints)]

    def pick_any(self) -> str:
        """Return an endpoint for a stale read, in round-robin order."""
        self._next = (self._next + 1) % len(self._endpoints)
        for offset in range(len(self._endpoints)):
            endpoint = self._endpoints[(self._next + offset) % len(self._endpoints)]
            if not self._failed_recently(endpoint):
                return endpoint
        return self._endpoints[self._next]

    def transport(self, address: str) -> Transport:
        """Return the transport for an address, creating it on first use."""
        transport = self._transports.get(address)
        if transport is None:
            transport = self._transports[address] = self._connect(address)
        return transport

    def record_response(self, address: str, trailing: Mapping[str, str | bytes]) -> None:
        """Mark the address healthy and apply the leader hint in the trailing metadata."""
        self._avoid_until.pop(address, None)
        leader = trailing.get(LEADER)
        if isinstance(leader, str) and leader:
            self.set_leader(leader)

    def set_leader(self, leader: str) -> None:
        """Accept a leader hint, unless it is malformed or would exceed `ADDRESSES_MAX`."""
        if leader in self._leaderless:
            self._leaderless.remove(leader)
            self._avoid_until.pop(leader, None)
        if leader == self.leader or not self._follows_hints:
            return
        known = leader in self._transports or leader in self._endpoints
        if known or (len(self._transports) < ADDRESSES_MAX and is_endpoint(leader)):
            self.leader = leader if self.is_direct(leader) else ""

    def is_direct(self, address: str) -> bool:
        """Return whether an address is configured or known to be reachable."""
        if address in self._endpoints:
            return True
        if not self._follows_hints:
            return False
        self.transport(address)
        return self._is_connected(address)

    def record_failure(self, address: str, *, is_leaderless: bool = False) -> None:
        """Temporarily avoid a replica that is unreachable or has no leader."""
        (self._leaderless.add if is_leaderless else self._leaderless.discard)(address)
        self._avoid_until[address] = self._now() + AVOID_S
        if self.leader == address:
            self.leader = ""
        if self._endpoints[self._next % len(self._endpoints)] == address:
            self._next = (self._next + 1) % len(self._endpoints)

    async def close(self) -> None:
        """Close every transport."""
        transports = list(self._transports.values())
        self._transports = {}
        for transport in transports:
            await transport.close()

    def _failed_recently(self, address: str) -> bool:
        until = self._avoid_until.get(address)
        return until is not None and self._now() < until


def is_endpoint(text: str) -> bool:
    """Check that `text` has the form host:port."""
    host, colon, port = text.rpartition(":")
    if not (host and colon and port.isascii() and port.isdigit() and len(port) <= 5):
        return False
    return 0 < int(port) < 65536 and all(c.isalnum() or c in ".-_:[]" for c in host)


def check_endpoint(text: str) -> str:
    """Return a valid host:port address, or raise `InvalidRequest`."""
    if not isinstance(text, str) or not is_endpoint(text):
        raise InvalidRequest(
            "endpoints",
            f"{text!r} is not a valid address",
            'use host:port, such as "127.0.0.1:7001"',
        )
    return text
