"""A replica's TLS credentials, validated in the same way at startup and on every reload."""

from typing import TYPE_CHECKING, Final

from raftalloc.errors import ConfigError
from raftalloc.security.certificates import find_issuers, parse_certificates
from raftalloc.security.contexts import ContextPair, TlsContexts
from raftalloc.security.expiry import describe_expiry
from raftalloc.security.names import explain_missing_identity
from raftalloc.security.requirements import check_issuer, check_leaf
from raftalloc.security.serials import read_serial_and_expiry

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.security.certificates import CertificateInfo
    from raftalloc.security.files import Pem, TlsFiles
    from raftalloc.security.names import Identity

_REMEDY: Final = "reissue it with your CA, or run: raftalloc certs issue --force"


class ReplicaCredentials(TlsContexts):
    """The certificates that Raft, the gRPC server and call forwarding share.

    Attributes:
        expiry_s: Unix times at which the certificates in use expire. "replica" is the replica's
            own, and "ca" is the earliest among its issuers.
    """

    def __init__(
        self, files: TlsFiles, identity: Identity, host: str, now_s: Callable[[], int]
    ) -> None:
        """Load the files of a replica that clients dial at `host`.

        Raises `ConfigError` if clients or peers would reject them.
        """
        self._identity = identity
        self._host = host
        self._now_s = now_s
        super().__init__(files)

    def expiry_warning(self) -> str:
        """Describe the certificates in use that expire soon or have expired, or return ""."""
        now_s = self._now_s()
        return "; ".join(
            f"the {'CA' if name == 'ca' else name} certificate {text}"
            for name, not_after_s in self.expiry_s.items()
            if (text := describe_expiry(not_after_s, now_s))
        )

    @property
    def has_expired(self) -> bool:
        """Whether new connections fail because a certificate in use has expired."""
        return self._now_s() >= min(self.expiry_s.values())

    def check_validity(self, certificate: bytes) -> str:
        """Return "is revoked", "is expired" or "" for a current or former certificate."""
        serial, expires_ms = read_serial_and_expiry(certificate)
        if serial in self.revoked():
            return "is revoked"
        return "is expired" if self._now_s() * 1000 >= expires_ms else ""

    def expiry_including(self, certificate: bytes) -> dict[str, int]:
        """Return `expiry_s`, also counting a former certificate that is still in use, if any."""
        _, expires_ms = read_serial_and_expiry(certificate or self.pem.certificate)
        return {**self.expiry_s, "replica": min(self.expiry_s["replica"], expires_ms // 1000)}

    def _adopt(self, pem: Pem) -> None:
        files = self.files
        now_s = self._now_s()
        leaf, *intermediates = parse_certificates(pem.certificate, files.certificate)
        trusted = parse_certificates(pem.ca, files.ca)
        issuers = find_issuers(pem.certificate, pem.ca)
        for problem in (
            self._check_names(leaf),
            check_leaf(leaf, ("serverAuth", "clientAuth"), now_s),
            *(check_issuer(issuer, now_s) for issuer in issuers),
        ):
            if problem:
                raise ConfigError(f"{files.certificate}: {problem}; {_REMEDY}")
        contexts = ContextPair(files, pem)
        if objection := contexts.try_handshake():
            if issuers:
                problem = f"fails the TLS handshake: {objection}"
            else:
                problem = (
                    f"not signed by a CA in {files.ca}, "
                    f"or an intermediate CA certificate is missing after it ({objection})"
                )
            raise ConfigError(f"{files.certificate}: {problem}; {_REMEDY}")
        self._contexts = contexts
        # OpenSSL compares names more loosely, so it may accept a chain that `find_issuers` missed.
        ca_expiry_s = min(each.not_after_s for each in issuers or (*intermediates, *trusted))
        self.expiry_s = {"replica": leaf.not_after_s, "ca": ca_expiry_s}

    def _check_names(self, leaf: CertificateInfo) -> str:
        if leaf.identity is None and leaf.is_ca:
            return "starts with a CA certificate, but the replica's own must come first"
        if leaf.identity is None:
            return f"{explain_missing_identity(leaf.uris)}, here {self._identity.uri}"
        if leaf.identity != self._identity:
            return f"issued to {leaf.identity.uri}, expected {self._identity.uri}"
        return "" if leaf.covers(self._host) else f"not valid for {self._host}"
