"""Certificate identities, encoded as a SPIFFE URI in the subject alternative name.

    spiffe://raftalloc/<cluster id>/replica/<replica id>
    spiffe://raftalloc/<cluster id>/client/<principal>

The role prevents a client from impersonating a replica of the same name. The cluster ID prevents a
certificate from being used in another cluster.
"""

import ipaddress
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

REPLICA: Final = "replica"
CLIENT: Final = "client"
NAME_PATTERN: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
HOST_NAME_MAX: Final = 253
_LABEL: Final = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
# A numeric last label would make the name a mistyped IPv4 address.
_HOST_NAME: Final = re.compile(rf"({_LABEL}\.)*(?![0-9]+$){_LABEL}")
_URI: Final = re.compile(
    rf"spiffe://raftalloc/(?P<cluster>{NAME_PATTERN})/(?P<role>replica|client)/(?P<name>{NAME_PATTERN})"
)


@dataclass(frozen=True, slots=True)
class Identity:
    """The replica or client that a certificate was issued to."""

    cluster_id: str
    role: str
    name: str

    @property
    def uri(self) -> str:
        """The SPIFFE URI."""
        return f"spiffe://raftalloc/{self.cluster_id}/{self.role}/{self.name}"


def is_valid_name(text: str) -> bool:
    """Return whether `text` is a valid cluster ID, replica ID or principal."""
    return re.fullmatch(NAME_PATTERN, text) is not None


def is_ip_address(text: str) -> bool:
    """Return whether `text` is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or `localhost`. Other names can point anywhere."""
    return ipaddress.ip_address(host).is_loopback if is_ip_address(host) else host == "localhost"


def is_dialable(host: str) -> bool:
    """Return whether `host` is a DNS name or a unicast IP address."""
    if not is_ip_address(host):
        return is_host_name(host)
    address = ipaddress.ip_address(host)
    return not (address.is_unspecified or address.is_multicast)


def is_host_name(text: str) -> bool:
    """Return whether `text` is a valid DNS name."""
    return len(text) <= HOST_NAME_MAX and _HOST_NAME.fullmatch(text) is not None


def parse_identity(uris: Iterable[str]) -> Identity | None:
    """Parse a certificate's URIs. Returns None unless exactly one is a raftalloc identity."""
    matches = [match for uri in uris if (match := _URI.fullmatch(uri))]
    if len(matches) != 1:
        return None
    return Identity(matches[0]["cluster"], matches[0]["role"], matches[0]["name"])


def explain_missing_identity(uris: Sequence[str]) -> str:
    """Name the requirement that a certificate fails if `parse_identity` finds no identity."""
    if sum(_URI.fullmatch(uri) is not None for uri in uris) > 1:
        return "has several raftalloc URIs in its subject alternative names, but needs exactly one"
    found = ", ".join(f"{uri!r:.120}" for uri in uris[:4]) or "none"
    return (
        "needs a subject alternative name of the form "
        f"spiffe://raftalloc/<cluster id>/<replica or client>/<name> (URIs found: {found})"
    )
