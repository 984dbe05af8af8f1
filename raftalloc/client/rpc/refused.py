"""Remember that the cluster has refused a client's credentials.

Each refusal is a denial in the audit log. So only a program's own calls offer such credentials again.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.security.files import Pem


class RefusedCredentials:
    """Shared by the transports of one client. Its token is fixed, but its TLS files can be replaced."""

    def __init__(self) -> None:
        self.is_refused = False
        self._pem: Pem | None = None

    def record(self, pem: Pem | None) -> None:
        """Note a refusal of the token or of these TLS files."""
        self.is_refused = True
        self._pem = pem

    def clear(self) -> None:
        """Note that a replica has accepted the client."""
        self.is_refused = False
        self._pem = None

    def includes(self, pem: Pem | None) -> bool:
        """Check whether a connection with these TLS files would be refused again."""
        return self.is_refused and pem == self._pem
