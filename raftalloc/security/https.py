"""The certificate of an HTTPS server, which follows its files."""

import logging
import ssl
from typing import TYPE_CHECKING

from raftalloc.base.small_files import read_small
from raftalloc.errors import ConfigError
from raftalloc.security.certificates import parse_certificates
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.security.certificates import CertificateInfo
    from raftalloc.security.files import Signature

logger = logging.getLogger(__name__)


class HttpsCertificate:
    """A server's TLS context, and the fields of its certificate in `info`."""

    def __init__(self, certificate: Path, key: Path) -> None:
        """Load a PEM certificate chain and its unencrypted key. Raises `ConfigError`."""
        self._certificate = certificate
        self._key = key
        self._client_cas = ""
        self._signature = self._stat_files()
        self._context, self.info = self._load(self._client_cas)

    def get_context(self) -> ssl.SSLContext:
        """Return the context for a new connection. Unusable new files leave the old ones in use."""
        if (signature := self._stat_files()) != self._signature:
            self._signature = signature
            try:
                self._context, self.info = self._load(self._client_cas)
            except ConfigError as error:
                logger.warning("keeping the previous HTTPS certificate: %s", error)
        return self._context

    def covers(self, host: str) -> bool:
        """Return whether the current certificate is valid for a DNS name or IP address."""
        return self.info.covers(host)

    def trust_clients(self, cas: str) -> None:
        """Verify the certificate of each client that has one against these PEM CAs."""
        if cas != self._client_cas:
            self._context, self.info = self._load(cas)
            self._client_cas = cas

    def _stat_files(self) -> Signature:
        try:
            return TlsFiles("", str(self._certificate), str(self._key)).signature()
        except ConfigError:
            return ()

    def _load(self, client_cas: str) -> tuple[ssl.SSLContext, CertificateInfo]:
        certificate = self._certificate
        key = self._key
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            info = parse_certificates(read_small(certificate), str(certificate))[0]
            read_small(key)  # OpenSSL would search a file of any size.
            context.load_cert_chain(certificate, key, password="")
        except OSError as error:
            raise ConfigError(
                f"cannot load {certificate} with {key}: {error}; "
                "use a PEM certificate and its unencrypted key"
            ) from error
        if not info.hosts:
            raise ConfigError(
                f"{certificate}: names no host; use a certificate with a subject alternative name"
            )
        if client_cas:
            parse_certificates(client_cas.encode(), "the client CA bundle")
            context.load_verify_locations(cadata=client_cas.encode("ascii", "ignore").decode())
            context.verify_mode = ssl.CERT_OPTIONAL
            # Not the strict mode of Python 3.13, which requires extensions that older CAs omit.
            context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
        return context, info
