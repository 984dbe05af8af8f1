"""The cluster's members, as the replicas announce them on the call stream.

They let a running program find its cluster after every configured endpoint has been replaced. All
clients of a process that have the same endpoints share them, so a later one finds it too.
"""

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.security.files import TlsFiles

MEMBERS_MAX: Final = 16


class Members:
    """The latest known member addresses. Attributes are replaced whole, so any thread may read them.

    Attributes:
        addresses: Empty until a replica has announced the members or named a leader.
        direct_endpoints: The configured endpoints that are or were members. Any other may be a load balancer.
        was_reached: Whether a replica has ever answered.
    """

    def __init__(self, endpoints: Iterable[str] = ()) -> None:
        self._endpoints = frozenset(endpoints)
        self.addresses: tuple[str, ...] = ()
        self.direct_endpoints: frozenset[str] = frozenset()
        self.was_reached = False

    def replace(self, addresses: Iterable[str]) -> None:
        """Adopt a replica's announcement, except for malformed addresses."""
        valid = tuple(filter(is_endpoint, addresses))[-MEMBERS_MAX:]
        self.direct_endpoints |= self._endpoints.intersection(valid)
        self.addresses = valid

    def add(self, leader: str) -> None:
        """Remember a leader, which a response may name before any stream has announced the members."""
        if leader not in self.addresses:
            self.replace((*self.addresses, leader))

    def is_replica(self, address: str) -> bool:
        """Return whether an address is known to lead to one particular replica."""
        return address in self.direct_endpoints or address not in self._endpoints

    def is_removed(self, endpoint: str) -> bool:
        """Return whether a configured endpoint was a member and no longer is."""
        return endpoint in self.direct_endpoints and endpoint not in self.addresses


@lru_cache(maxsize=64)
def shared_members(endpoints: tuple[str, ...], _tls: TlsFiles | None) -> Members:
    """Return this process's record for a cluster. Another cluster at those addresses has other TLS files."""
    return Members(endpoints)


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
