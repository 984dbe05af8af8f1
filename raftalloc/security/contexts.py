"""TLS contexts that reload when the certificate files change.

Connections require mutual TLS 1.3. Hostname checking is off because Raft members are identified by
ID, not address; callers must check the peer's `Identity` themselves.
"""

import logging
import ssl
import threading
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Final

from raftalloc.errors import ConfigError
from raftalloc.security.channel import Channel, ChannelError, TlsChannel

if TYPE_CHECKING:
    from raftalloc.security.files import Pem, Signature, TlsFiles

logger = logging.getLogger(__name__)

_HANDSHAKE_FLIGHTS: Final = 5
"""TLS 1.3 needs three flights, or five after a HelloRetryRequest."""


class PemReloader:
    """The most recent valid contents of the TLS files. Any thread may use it.

    Attributes:
        pem: The contents in use, for libraries that run TLS themselves, such as gRPC.
        problem: The reason why the files on disk are not in use, or "".
    """

    def __init__(self, files: TlsFiles) -> None:
        """Load the files. Raises `ConfigError` if they are invalid."""
        self.files = files
        self.problem = ""
        self._lock = threading.Lock()
        self._signature: Signature = files.signature()
        self.pem = files.read()
        self._adopt(self.pem)

    def reload(self, *, retry: bool = False) -> bool:
        """Load the files if they changed, and return whether `pem` did. Costs three `stat` calls.

        With `retry`, rejected files are tried again: they may have become valid or readable since.
        Each problem is logged once.
        """
        with self._lock:
            try:
                return self._reload(retry=retry)
            except ConfigError as error:
                if str(error) != self.problem:
                    logger.warning(
                        "certificate reload failed; keeping the previous certificates: %s", error
                    )
                self.problem = str(error)
                return False

    def _reload(self, *, retry: bool) -> bool:
        previous, self._signature = self._signature, ()  # Stays empty while a file is missing.
        self._signature = self.files.signature()
        if self._signature == previous and not (retry and self.problem):
            return False
        pem = self.files.read()
        is_new = pem != self.pem
        if is_new:
            self._adopt(pem)
            self.pem = pem
            logger.info("reloaded certificate %s", self.files.certificate)
        self.problem = ""
        return is_new

    def _adopt(self, pem: Pem) -> None:
        """Validate new contents and derive any state from them. Raises `ConfigError`."""
        if pem.certificate:
            _build_context(ssl.PROTOCOL_TLS_CLIENT, self.files)
            _require_unchanged(self.files, pem)


class TlsContexts(PemReloader):
    """Factory for TLS channels.

    Attributes:
        revoked: Returns the serial numbers of the certificates that peers may no longer use.
    """

    revoked: Callable[[], Container[str]] = tuple

    def new_channel(self, *, server: bool) -> TlsChannel:
        """Create a channel that uses the most recent valid certificates."""
        self.reload()
        return self._contexts.new_channel(server=server)

    def is_current(self, channel: Channel) -> bool:
        """Return whether a channel uses the certificates that were loaded last."""
        return isinstance(channel, TlsChannel) and self._contexts.owns(channel)

    def _adopt(self, pem: Pem) -> None:
        self._contexts = ContextPair(self.files, pem)


class ContextPair:
    """OpenSSL's server and client contexts for one version of the files."""

    def __init__(self, files: TlsFiles, pem: Pem) -> None:
        """Load `files`, which must still hold `pem`. Raises `ConfigError`."""
        self._server = _build_context(ssl.PROTOCOL_TLS_SERVER, files)
        self._client = _build_context(ssl.PROTOCOL_TLS_CLIENT, files)
        _require_unchanged(files, pem)

    def new_channel(self, *, server: bool) -> TlsChannel:
        """Create one end of a connection."""
        return TlsChannel(self._server if server else self._client, server=server)

    def owns(self, channel: TlsChannel) -> bool:
        """Return whether this pair created the channel."""
        return channel.context in (self._server, self._client)

    def try_handshake(self) -> str:
        """Connect the two contexts in memory, and return OpenSSL's objection or ""."""
        sender = self.new_channel(server=False)
        receiver = self.new_channel(server=True)
        try:
            flight = sender.start_handshake()
            for _ in range(_HANDSHAKE_FLIGHTS):
                receiver.receive(memoryview(flight))
                flight = receiver.take_outgoing()
                sender, receiver = receiver, sender
        except ChannelError as error:
            return str(getattr(error.__cause__, "verify_message", error))
        return ""


def _require_unchanged(files: TlsFiles, pem: Pem) -> None:
    # The ssl module loads keys only by path, so it may have seen newer contents than `pem`.
    if files.read() != pem:
        raise ConfigError(f"{files.certificate}: changed while it was being read; try again")


def _build_context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    # As in gRPC, every certificate in the CA file is a trust anchor, even an intermediate.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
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
        # Without a password, OpenSSL would prompt on the terminal for an encrypted key.
        context.load_cert_chain(files.certificate, files.key, password=b"")
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(
            f"{files.certificate}, {files.key}: cannot be loaded: {error}; "
            "provide a certificate and its matching unencrypted key"
        ) from error
    return context
