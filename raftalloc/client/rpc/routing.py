"""Route calls to the leader if known, otherwise to each endpoint in turn.

An *endpoint* is a configured address. Other members take over when an endpoint fails or is removed.

- Responses name the leader in their trailing metadata, which saves later calls a forwarding hop.
- A failed address is avoided for `AVOID_S` even if it is named as leader, because followers keep naming
  a dead leader until the next election. A replica that only lacked a leader is used as soon as it is named.
- A leader that is not an endpoint is used only once a connection to it is open, because it may be
  unreachable behind a load balancer.
"""

import asyncio
import math
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.members import Members, is_endpoint
from raftalloc.client.rpc.outages import Outages
from raftalloc.client.rpc.status import LEADER
from raftalloc.client.rpc.surge import Surge
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

    from raftalloc.client.rpc.transport import Transport

AVOID_S: Final = 0.5
AVOID_REMOVED_S: Final = 5.0
"""A removed endpoint is still tried now and then, because the cluster may be restored there."""
RESTART_S_MIN: Final = 2.0
"""If a port reopens after a longer outage, every client is about to reconnect."""
STAY_S_MIN: Final = 30.0
STAY_S_MAX: Final = 90.0
"""After a restart, each client moves to the leader after a random delay in this range."""
OTHER_CLUSTER_S: Final = 5.0
"""How long an address is believed to lead to another cluster."""
RENEWAL_WAIT_FRACTION: Final = 0.25
"""The fraction of a lease period for which its renewal waits before the client looks for another leader."""
ADDRESSES_MAX: Final = 32
"""Number of transports at which the oldest one to a former member is closed."""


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
        members: Members | None = None,
        outages: Outages | None = None,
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
        self._members = members or Members(endpoints)
        self.outages = outages or Outages(self._members, now)
        self._seen_members: tuple[str, ...] = ()
        self._transports: dict[str, Transport] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._avoid_until: dict[str, float] = {}
        self._leaderless: set[str] = set()
        self._other_cluster_until: dict[str, float] = {}
        self._next = 0
        self._stays_until = float("-inf")
        self._surges: dict[str, Surge] = {}
        self._renewal_deadlines: dict[object, float] = {}
        self._renewed_ttls_s: dict[object, float] = {}
        self.leader = ""
        self.before_close: list[Callable[[], Awaitable[None]]] = []
        """Callbacks that `close` awaits first, to stop the tasks that could open another transport."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The configured addresses."""
        return tuple(self._endpoints)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The endpoints that have not been removed, and the other members if those are reachable."""
        members = self._members
        current = [endpoint for endpoint in self._endpoints if not members.is_removed(endpoint)]
        others = self._other_members() if members.direct_endpoints else ()
        return (*current, *others) or self.endpoints

    @property
    def candidates(self) -> tuple[str, ...]:
        """Like `addresses`, but also with members that may be unreachable from here."""
        return tuple(dict.fromkeys((*self.addresses, *self._other_members())))

    @property
    def renewal_deadline(self) -> float:
        """The earliest time at which a renewal in flight has waited for too long, or infinity."""
        return min(self._renewal_deadlines.values(), default=math.inf)

    @contextmanager
    def renewing(self, ttl_s: float) -> Iterator[None]:
        """Limit how long the client waits for a silent replica while the block renews a lease.

        The limit applies to every call, because the renewal may share a batch with others, or wait behind one.
        """
        renewal = object()
        self._renewal_deadlines[renewal] = self._now() + RENEWAL_WAIT_FRACTION * ttl_s
        self._renewed_ttls_s[renewal] = ttl_s
        try:
            yield
        finally:
            del self._renewal_deadlines[renewal]
            del self._renewed_ttls_s[renewal]

    def pick(self) -> str:
        """Return the leader or else the current endpoint, avoiding recent failures."""
        if self.leader and not self._failed_recently(self.leader):
            return self.leader
        return self._pick_replica()

    def pick_any(self) -> str:
        """Return an endpoint for a stale read, in round-robin order."""
        self._next = (self._next + 1) % len(self._endpoints)
        return self._pick_replica()

    def _pick_replica(self) -> str:
        """Return the current endpoint or, if its last call failed, the member that failed longest ago."""
        self._avoid_removed()
        rotation = self._endpoints[self._next :] + self._endpoints[: self._next]
        usable = (endpoint for endpoint in rotation if not self._failed_recently(endpoint))
        endpoint = next(usable, None) or min(rotation, key=self._avoid_until.__getitem__)
        if endpoint not in self._avoid_until:
            return endpoint
        reachable = [
            member
            for member in self._other_members()
            if self._members.direct_endpoints or self.is_direct(member)
        ]
        return min((*reachable, endpoint), key=lambda address: self._avoid_until.get(address, 0.0))

    def _other_members(self) -> list[str]:
        """Return the members that are not configured."""
        members = self._members.addresses if self._follows_hints else ()
        return [member for member in members if member not in self._endpoints]

    def _avoid_removed(self) -> None:
        if self._seen_members != self._members.addresses:
            self._seen_members = self._members.addresses
            for endpoint in filter(self._members.is_removed, self._endpoints):
                self._avoid_until[endpoint] = self._now() + AVOID_REMOVED_S

    def transport(self, address: str) -> Transport:
        """Return the transport for an address, creating it on first use."""
        transport = self._transports.get(address)
        if transport is None:
            if len(self._transports) >= ADDRESSES_MAX:
                self._close_oldest_unused()
            transport = self._transports[address] = self._connect(address)
        return transport

    def _close_oldest_unused(self) -> None:
        in_use = {*self._endpoints, *self._members.addresses, self.leader}
        address = next((address for address in self._transports if address not in in_use), None)
        if address is not None:
            self._avoid_until.pop(address, None)
            self._leaderless.discard(address)
            task = asyncio.create_task(
                self._transports.pop(address).close(), name="close-transport"
            )
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def record_response(self, address: str, trailing: Mapping[str, str | bytes]) -> None:
        """Mark the address healthy and apply the leader hint in the trailing metadata."""
        self._avoid_until.pop(address, None)
        if surge := self._surges.get(address):
            surge.has_response = True
            if surge.is_over:
                del self._surges[address]
        self.outages.record_response()
        leader = trailing.get(LEADER)
        may_follow = leader == address or self._now() >= self._stays_until
        if isinstance(leader, str) and leader and may_follow:
            self.set_leader(leader)

    def stay_on_replica(self, seconds: float) -> None:
        """Ignore hints of another leader for a time. Forwarded calls spare the leader a handshake."""
        self._stays_until = self._now() + seconds

    def record_reopened_port(self, address: str) -> None:
        """After an outage, stay on the first replica that accepts connections. See `surge`."""
        is_in_surge = any(not surge.is_over for surge in self._surges.values())
        if is_in_surge or self.outages.duration_s < RESTART_S_MIN:
            return
        is_connected = partial(self._is_connected, address)
        self._surges = {address: Surge(self._now, is_connected, self._shortest_lease_s)}
        self._avoid_until.pop(address, None)
        if address in self._endpoints:
            self._next = self._endpoints.index(address)
        self.stay_on_replica(STAY_S_MIN + (STAY_S_MAX - STAY_S_MIN) * jitter())

    def _shortest_lease_s(self) -> float:
        return min(self._renewed_ttls_s.values(), default=math.inf)

    def surge_at(self, address: str) -> Surge | None:
        """Return the reconnection surge at an address, if the client stays there after a restart."""
        return self._surges.get(address)

    def set_leader(self, leader: str) -> None:
        """Accept a leader hint, unless it is malformed."""
        if leader in self._leaderless:
            self._leaderless.remove(leader)
            self._avoid_until.pop(leader, None)
        if leader == self.leader or not self._follows_hints:
            return
        if leader in self._endpoints or is_endpoint(leader):
            self._members.add(leader)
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
        if self._surges.pop(address, None):
            self.stay_on_replica(0)  # The next replica may as well be the leader.
        avoid_s = AVOID_REMOVED_S if self._members.is_removed(address) else AVOID_S
        self._avoid_until[address] = self._now() + avoid_s
        if self.leader == address:
            self.leader = ""
        if self._endpoints[self._next % len(self._endpoints)] == address:
            self._next = (self._next + 1) % len(self._endpoints)

    def record_other_cluster(self, address: str) -> bool:
        """Note that an address leads to another cluster, and return whether all of them do."""
        now = self._now()
        known = {each: until for each, until in self._other_cluster_until.items() if until > now}
        self._other_cluster_until = known | {address: now + OTHER_CLUSTER_S}
        return all(each in self._other_cluster_until for each in self.candidates)

    async def close(self) -> None:
        """Close every transport."""
        for stop in self.before_close:
            await stop()
        transports = list(self._transports.values())
        self._transports = {}
        for transport in transports:
            await transport.close()
        await asyncio.gather(*self._closing)

    def _failed_recently(self, address: str) -> bool:
        until = self._avoid_until.get(address)
        return until is not None and self._now() < until
