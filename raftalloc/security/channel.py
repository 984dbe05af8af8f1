"""Sans-I/O TLS and plaintext channels. The caller moves bytes to and from the socket."""

import ssl
from functools import cached_property
from typing import Final, Protocol

from raftalloc.security.names import Identity, parse_identity

_RECORD_BYTES: Final = 16 << 10
_REASON_BY_VERIFY_CODE: Final = {
    9: "expired", 10: "expired",
    18: "other_ca", 19: "other_ca", 20: "other_ca", 21: "other_ca", 7: "other_ca", 30: "other_ca",
}  # fmt: skip


class ChannelError(Exception):
    """A fatal channel error. `reason` is a low-cardinality label for metrics."""

    def __init__(self, reason: str, problem: str) -> None:
        super().__init__(problem)
        self.reason = reason


class Channel(Protocol):
    """The encryption layer of a peer connection."""

    is_open: bool
    """Whether the handshake, including peer certificate verification, is complete."""

    @property
    def identity(self) -> Identity | None:
        """The peer's identity, or None if it presented no raftalloc certificate."""

    @property
    def serial(self) -> str:
        """The serial number of the peer's certificate in hexadecimal, once the channel is open."""

    def start_handshake(self) -> bytes:
        """Start the handshake and return any bytes to send."""

    def receive(self, data: memoryview) -> list[bytes]:
        """Process received bytes and return plaintext chunks. Raises `ChannelError`.

        Send the result of `take_outgoing` after every call.
        """

    def take_outgoing(self) -> bytes:
        """Drain pending handshake and alert bytes. Also valid after a `ChannelError`."""

    def encrypt(self, data: bytes | memoryview) -> bytes:
        """Encrypt all of `data` and return the bytes to send."""


class PlainChannel:
    """A pass-through channel, for loopback clusters with TLS turned off."""

    is_open = True
    identity: Identity | None = None
    serial = ""

    def start_handshake(self) -> bytes:
        return b""

    def receive(self, data: memoryview) -> list[bytes]:
        return [bytes(data)]

    def take_outgoing(self) -> bytes:
        return b""

    def encrypt(self, data: bytes | memoryview) -> bytes:
        return bytes(data)


class TlsChannel:
    """A channel that runs OpenSSL over a pair of memory BIOs."""

    def __init__(self, context: ssl.SSLContext, *, server: bool) -> None:
        self.context = context
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=server)
        self.is_open = False

    @property
    def identity(self) -> Identity | None:
        names = (self._tls.getpeercert() or {}).get("subjectAltName", ())
        return parse_identity(str(pair[1]) for pair in names if pair[0] == "URI")

    @cached_property
    def serial(self) -> str:
        return str((self._tls.getpeercert() or {}).get("serialNumber", "")).lower().lstrip("0")

    def start_handshake(self) -> bytes:
        self._advance_handshake()
        return self.take_outgoing()

    def receive(self, data: memoryview) -> list[bytes]:
        self._in.write(data)
        parts: list[bytes] = []
        if not self.is_open and not self._advance_handshake():
            return parts
        tls = self._tls
        try:
            # Each read consumes a whole record, so reading from an empty BIO would only raise.
            while self._in.pending:
                part = tls.read(_RECORD_BYTES)
                if not part:
                    break
                parts.append(part)
        except ssl.SSLWantReadError, ssl.SSLZeroReturnError:
            # Either a record is incomplete, or the peer closed and the socket will report it.
            return parts
        except ssl.SSLError as error:
            if not parts:
                raise ChannelError(_classify_error(error), str(error)) from error
        return parts

    def take_outgoing(self) -> bytes:
        return self._out.read() if self._out.pending else b""

    def encrypt(self, data: bytes | memoryview) -> bytes:
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            raise ChannelError(_classify_error(error), str(error)) from error
        return self._out.read()

    def _advance_handshake(self) -> bool:
        """Advance the handshake and return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise ChannelError(_classify_error(error), str(error)) from error
        self.is_open = True
        return True


def _classify_error(error: ssl.SSLError) -> str:
    """Map an SSL error to a `ChannelError.reason` label."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _REASON_BY_VERIFY_CODE.get(error.verify_code, "bad_certificate")
    name = error.reason or ""
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in name:
        return "no_certificate"
    if "ALERT" in name:
        return "refused_by_peer"
    if name in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNSUPPORTED_PROTOCOL"):
        return "not_tls"
    return "tls"
