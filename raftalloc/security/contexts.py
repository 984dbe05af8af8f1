"""TLS contexts that reload when the certificate files change.

Connections require mutual TLS 1.3. Hostname checking is off because Raft members are identified by
ID, not address; callers must check the peer's `Identity` themselves.
"""

from __future__ import annotations

import logging
import ssl
from typing import TYPE_CHECKING

from raftalloc.errors import ConfigError
from raftalloc.security.channel import TlsChannel

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.security.files import Pem, Signature, TlsFiles

logger = logging.getLogger(__name__)


class _FileWatcher:
    """Change detector for TLS files. Invalid files are logged per change, not per handshake."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._signature: Signature = files.signature()

    def reload(self, load: Callable[[TlsFiles], None]) -> bool:
        """Call `load` if the files changed, and return whether they were reloaded."""
        try:
            signature: Signature = self._files.signature()
            stat_error = None
        except ConfigError as error:
            signature, stat_error = (), error
        if signature == self._signature:
            return False
        self._signature = signature
        try:
            if stat_error is not None:
                raise stat_error
            load(self._files)
        except ConfigError as error:
            logger.warning(
                "certificate reload failed; keeping the previous certificates: %s", error
            )
            return False
        return True


class TlsContexts:
    """Factory for TLS channels. Checks for new files with three `stat` calls per handshake."""

    def __init__(self, files: TlsFiles) -> None:
        """Load the files. Raises `ConfigError` if they are invalid."""
        self._files = files
        self._watcher = _FileWatcher(files)
        self._load(files)

    def new_channel(self, *, server: bool) -> TlsChannel:
        """Create a channel that uses the most recent valid certificates."""
        if self._watcher.reload(self._load):
            logger.info("reloaded certificate %s for new connections", self._files.certificate)
        return TlsChannel(self._server if server else self._client, server=server)

    def _load(self, files: TlsFiles) -> None:
        self._server, self._client = _build_contexts(files)


class PemReloader:
    """Reloadable PEM data for libraries that run TLS themselves, such as gRPC."""

    def __init__(self, files: TlsFiles) -> None:
        """Load the files. Raises `ConfigError` if they are invalid."""
        self._watcher = _FileWatcher(files)
        self.pem = _read_validated(files)

    def reload(self) -> bool:
        """Reload the files if needed and return whether `pem` changed. Any thread may call."""
        previous = self.pem
        return self._watcher.reload(self._load) and self.pem != previous

    def _load(self, files: TlsFiles) -> None:
        self.pem = _read_validated(files)


def _read_validated(files: TlsFiles) -> Pem:
    """Read the files and check that the key matches the certificate. Raises `ConfigError`."""
    pem = files.read()
    _build_contexts(files)
    return pem


def _build_contexts(files: TlsFiles) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    files.read()
    return _build_context(ssl.PROTOCOL_TLS_SERVER, files), _build_context(
        ssl.PROTOCOL_TLS_CLIENT, files
    )


def _build_context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Disable session resumption, so that every connection verifies the peer's certificate.
        context.num_tickets = 0
    try:
        context.load_verify_locations(cafile=files.ca)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(
            f"{files.ca}: cannot be loaded: {error}; the file must contain the CA certificate"
        ) from error
    try:
        context.load_cert_chain(files.certificate, files.key)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(
            f"{files.certificate}, {files.key}: cannot be loaded: {error}; "
            "provide a certificate and its matching unencrypted key"
        ) from error
    return context
