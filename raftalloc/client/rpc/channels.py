"""The gRPC channels to one address, which follow renewed TLS files and changed DNS records.

A replica checks a connection's certificate at every call, so a renewal needs a new connection. It is
opened beside the old one, and takes over once it is ready or the old one fails. A certificate that
the replica does not trust yet therefore interrupts nothing.
"""

import asyncio
import re
import weakref
from dataclasses import astuple
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import unquote

import grpc

from raftalloc.api.flow_control import FLOW_CONTROL_OPTIONS
from raftalloc.api.multiplex import USER_AGENT
from raftalloc.base.installation import is_client_only
from raftalloc.client.rpc.fork import FORK_GUARD
from raftalloc.client.rpc.green_threads import check_native_threads
from raftalloc.client.rpc.status import DNS_FAILURES
from raftalloc.errors import ConfigError, Unavailable
from raftalloc.security.contexts import PemReloader
from raftalloc.security.expiry import check_pem_dates, system_time_s
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftalloc.security.files import Pem

RELOAD_INTERVAL_S: Final = 1.0
DNS_RETRY_S: Final = 1.0
_RESOLUTION_INTERVAL: Final = "grpc.dns_min_time_between_resolutions_ms"
_CONNECT_TIMEOUT: Final = "grpc.min_reconnect_backoff_ms"
_LITERAL_ADDRESS: Final = re.compile(r"([\d.]+|\[.+\]):\d+")

CONNECTION_OPTIONS: Final = (
    *FLOW_CONTROL_OPTIONS,
    ("grpc.primary_user_agent", USER_AGENT),
    # Ignore proxy environment variables, which would also capture local traffic.
    ("grpc.enable_http_proxy", 0),
    # Only the client's own retry loop knows whether a call is idempotent.
    ("grpc.enable_retries", 0),
    # A killed replica restarts in about a second, so keep the backoff short.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name in gRPC, this limits connecting, including the TLS handshake. It is below
    # the attempt timeout, so that a call to an unreachable replica is known not to have been sent.
    # Only a channel to a port that has just reopened gets longer; see `open_with_timeout`.
    (_CONNECT_TIMEOUT, 4000),
    # A restarted replica may have a new address. By default, a name is resolved only every 30 s.
    # A failing channel resolves again as often as this allows, which must not load DNS or the CPU.
    (_RESOLUTION_INTERVAL, 1000),
    # Without pings, calls would use a connection to a vanished address for many minutes.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
)
_REDIAL_OPTIONS: Final = {
    # Otherwise a new channel could share the old connection.
    "grpc.use_local_subchannel_pool": 1,
    # Otherwise a name with several addresses would lead to the same one again.
    "grpc.service_config": '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}',
}

_UNKNOWN_CA: Final = (
    "the server certificate is not signed by the CA in {ca}; check that this is the right cluster"
)
# Pairs of gRPC error text and the explanation shown to the user.
_TLS_HINTS: tuple[tuple[str, str], ...] = (
    ("unable to get local issuer certificate", _UNKNOWN_CA),
    ("self signed certificate", _UNKNOWN_CA),
    ("self-signed certificate", _UNKNOWN_CA),
    (
        "certificate has expired",
        "the server certificate has expired; on the server, run: raftalloc certs issue --force",
    ),
    (
        "wrong_version_number",
        "this client uses TLS but the server does not; if that is intended, set RAFTALLOC_TLS_MODE=off",
    ),
    (
        "unsupported certificate purpose",
        "the server presented a client certificate instead of a replica certificate",
    ),
)
_HOSTNAME_MISMATCH_MARKERS: tuple[str, ...] = (
    "hostname verification",
    "hostname mismatch",
    "peer name",
)
_HANDSHAKE_FAILURE_MARKERS: Final = (
    "handshake",
    "socket closed",
    "connection reset",
    "broken pipe",
)
_PEER_ADDRESS = re.compile(r"ipv[46]:(\S+:\d+): ")


class WrongName(Unavailable):
    """The server certificate does not match the requested host. Retrying will not help."""


class Untrusted(Unavailable):
    """The server is reachable, but a certificate was rejected or only one side uses TLS."""

    is_certain = True
    """False if the server only closed the connection, as it also does at its limit or when it stops."""


class ClientCredentials(PemReloader):
    """A client's TLS files. A replacement that no replica would accept is not adopted."""

    _is_loaded = False

    def diagnose(self) -> str:
        """Return the requirement that the certificate in use does not meet, or ""."""
        return self._check(self.pem)

    def _adopt(self, pem: Pem) -> None:
        super()._adopt(pem)
        if self._is_loaded and (problem := self._check(pem)):
            raise ConfigError(f"{self.files.certificate}: {problem}")
        self._is_loaded = True

    def _check(self, pem: Pem) -> str:
        if not pem.certificate:
            return ""
        if is_client_only():
            return check_pem_dates(pem.certificate, system_time_s())
        # `cryptography` is slow to import, so only rotation and failed connections pay for it.
        from raftalloc.security.requirements import check_client

        return check_client(pem.certificate, self.files.certificate, system_time_s())


_IN_USE: Final[weakref.WeakValueDictionary[TlsFiles, ClientCredentials]] = (
    weakref.WeakValueDictionary()
)


def _load_credentials(files: TlsFiles) -> ClientCredentials:
    """Share the last valid contents, so that a process can connect while its files are replaced."""
    # The process may change directory. Symbolic links stay, because Kubernetes renews by moving one.
    files = TlsFiles(*(path and str(Path(path).absolute()) for path in astuple(files)))
    credentials = _IN_USE.get(files)
    if credentials is None:
        credentials = _IN_USE[files] = ClientCredentials(files)
    credentials.reload(retry=True)
    return credentials


class Channel:
    """A gRPC channel with one version of the TLS files. It stays open inside a `with` block."""

    def __init__(
        self, raw: grpc.aio.Channel, pem: Pem | None, on_idle: Callable[[Channel], None]
    ) -> None:
        self.raw = raw
        self.pem = pem
        self.users = 0
        self.is_abandoned = False
        self.calls: weakref.WeakSet[grpc.aio.Call] = weakref.WeakSet()
        """The calls that `abandon` cancels."""
        self._on_idle = on_idle
        self._methods: dict[str, grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = {}

    def __enter__(self) -> Self:
        self.users += 1
        return self

    def __exit__(self, *_: object) -> None:
        self.users -= 1
        if not self.users:
            self._on_idle(self)

    def unary(self, path: str) -> grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]:
        """Return a unary method that takes and returns bytes."""
        if path not in self._methods:
            self._methods[path] = self.raw.unary_unary(path)
        return self._methods[path]

    def abandon(self) -> None:
        """Cancel the calls on a connection that has gone silent."""
        self.is_abandoned = True
        for call in list(self.calls):
            call.cancel()

    def is_connected(self) -> bool:
        """Return whether the connection is open, and start opening it otherwise."""
        return self.raw.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY


class SecureChannels:
    """The channel for new calls to an address. A replaced channel closes after its last call."""

    def __init__(
        self, address: str, tls: TlsFiles | PemReloader | None, options: Sequence[tuple[str, Any]]
    ) -> None:
        """Take the paths of a client's files, a replica's shared credentials, or None for plaintext."""
        self._address = address
        self._tls = tls.files if isinstance(tls, PemReloader) else tls
        if _LITERAL_ADDRESS.fullmatch(address):  # It cannot change.
            options = [each for each in options if each[0] != _RESOLUTION_INTERVAL]
        self._options = tuple(options)
        self._files = tls if isinstance(tls, PemReloader) else None
        self._current: Channel | None = None
        self._renewed: Channel | None = None
        """A channel with newer TLS files, until it takes over."""
        self._retired: set[Channel] = set()
        self._closing: set[asyncio.Task[None]] = set()
        self._reloaded_at = self._resolved_at = float("-inf")

    def current(self) -> Channel:
        """Return the channel for a new call. Bad TLS files raise `ConfigError` at first use."""
        FORK_GUARD.check()
        check_native_threads()
        if self._current is None:
            self._current = self._open()
        elif self._files is not None:
            if asyncio.get_running_loop().time() >= self._reloaded_at + RELOAD_INTERVAL_S:
                self._reload()
            if self._renewed is not None and self._renewed.is_connected():
                self._switch_to(self._renewed)
        return self._current

    def recover(self, failed: Channel, error: grpc.aio.AioRpcError) -> bool:
        """Replace the channel if a new one could avoid `error`.

        Returns whether another attempt would use newer TLS files than the `failed` channel.
        """
        codes = grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNAUTHENTICATED
        if error.code() not in codes or self._current is None:
            return False
        is_unresolved = any(marker in (error.details() or "").lower() for marker in DNS_FAILURES)
        if failed is self._current and not self.renew() and is_unresolved:
            self._resolve_again(failed)
        return failed.pem != self._current.pem

    def reconnect(self, dead: Channel) -> None:
        """Replace a channel whose connection has gone silent, which gRPC notices much later."""
        if dead is self._current and not self.renew():
            self.adopt(self.dial(), replacing=dead)

    def drop(self, refused: Channel) -> None:
        """Close a channel, so that it stops redialling. The next call opens another."""
        if refused is self._current:
            self._retire(self._renewed)
            self._retire(refused)
            self._current = self._renewed = None

    def open_with_timeout(self, seconds: float) -> None:
        """Replace a channel that has no connection by one that may take `seconds` to connect."""
        FORK_GUARD.check()
        if self.is_open():
            return
        if self._current is not None:
            self.drop(self._current)
        self._current = self._open({_CONNECT_TIMEOUT: round(1000 * seconds)})

    def is_open(self) -> bool:
        """Return whether there is a connection, without opening one."""
        return (
            self._current is not None
            and self._current.raw.get_state() is grpc.ChannelConnectivity.READY
        )

    def has_faulty_certificate(self) -> bool:
        return isinstance(self._files, ClientCredentials) and bool(self._files.diagnose())

    def dial(self) -> Channel:
        """Open a channel with a connection of its own. Unless adopted, it closes after its `with` block."""
        self._options = tuple((dict(self._options) | _REDIAL_OPTIONS).items())
        channel = self._open()
        self._retired.add(channel)
        return channel

    def adopt(self, dialed: Channel, *, replacing: Channel) -> None:
        """Use a channel from `dial` for new calls, unless `replacing` has been replaced meanwhile."""
        if replacing is self._current:
            self._retired.remove(dialed)
            self._retire(self._renewed)
            self._switch_to(dialed)

    def renew(self) -> bool:
        """Switch at once if the TLS files have changed, and return whether they had."""
        self._reload()
        if self._renewed is None:
            return False
        self._switch_to(self._renewed)
        return True

    def diagnose_hostname(self, details: str) -> WrongName | None:
        """Return an error with a remedy if gRPC reports a hostname mismatch."""
        if not any(marker in details.lower() for marker in _HOSTNAME_MISMATCH_MARKERS):
            return None
        match = _PEER_ADDRESS.search(details)
        peer_address = unquote(match[1]) if match else self._address
        host = self._address.rpartition(":")[0].strip("[]")
        alternative = "" if peer_address == self._address else f"use {peer_address}, or "
        reason = (
            f"the server certificate is not valid for {host}; "
            f"{alternative}on the server, run: raftalloc certs issue --force --san {host}"
        )
        return WrongName(f"{self._address}: {reason}")

    def diagnose_tls(self, details: str) -> str:
        """Explain a connection failure caused by TLS; return an empty string for other causes."""
        lowered = details.lower()
        if self._tls is None:
            if "failed to connect" in lowered and "socket closed" in lowered:
                return (
                    "the server closed the connection; see whether its log reports the connection limit"
                    ", or, if it has TLS on, set RAFTALLOC_TLS_DIRECTORY or pass tls="
                )
            return ""
        for marker, hint in _TLS_HINTS:
            if marker in lowered:
                return hint.format(ca=self._tls.ca)
        if (
            isinstance(self._files, ClientCredentials)
            and "failed to connect" in lowered
            and any(marker in lowered for marker in _HANDSHAKE_FAILURE_MARKERS)
            and (problem := self._files.diagnose())
        ):
            return f"the client certificate {self._tls.certificate} {problem}; reissue it"
        if "failed to connect" in lowered and "socket closed" in lowered:
            if not self._tls.certificate:
                return (
                    "the server wants a certificate; with only a token, use its token_grpc address"
                )
            return (
                f"the server closed the connection and probably rejected {self._tls.certificate} "
                "(signed by another CA, or without its intermediates); run: raftalloc certs show"
                ", or see whether its log reports the connection limit"
            )
        return ""

    async def close(self) -> None:
        """Close every channel and abort calls in flight."""
        channels = [self._current, self._renewed, *self._retired]
        self._current, self._renewed, self._retired = None, None, set()
        self._files = None
        for channel in filter(None, channels):
            await channel.raw.close()
        await self.wait_closed()

    async def wait_closed(self) -> None:
        """Wait for the channels that have begun to close."""
        await asyncio.gather(*self._closing)
        FORK_GUARD.note_close()

    def _resolve_again(self, failed: Channel) -> None:
        """Open a new channel, because gRPC retries a failed lookup only after up to two minutes."""
        now = asyncio.get_running_loop().time()
        is_failing = failed.raw.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        if is_failing and now >= self._resolved_at + DNS_RETRY_S:
            self._resolved_at = now
            self._switch_to(self._open())

    def _reload(self) -> None:
        """Open another channel if the TLS files have changed."""
        if self._files is None or self._current is None:
            return
        self._reloaded_at = asyncio.get_running_loop().time()
        self._files.reload(retry=True)
        if self._files.pem != (self._renewed or self._current).pem:
            outdated = self._renewed
            self._renewed = self._open()
            self._retire(outdated)

    def _switch_to(self, channel: Channel) -> None:
        self._retire(self._current)
        self._current = channel
        self._renewed = None

    def _retire(self, channel: Channel | None) -> None:
        if channel is not None:
            self._retired.add(channel)
            self._close_if_finished(channel)

    def _close_if_finished(self, channel: Channel) -> None:
        if channel in self._retired and not channel.users:
            self._retired.remove(channel)
            task = asyncio.create_task(channel.raw.close(), name="close-channel")
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    @FORK_GUARD.opening()
    def _open(self, overrides: Mapping[str, int] | None = None) -> Channel:
        options = tuple({**dict(self._options), **(overrides or {})}.items())
        if self._tls is None:
            raw = grpc.aio.insecure_channel(self._address, options=options)
            pem = None
        else:
            self._files = self._files or _load_credentials(self._tls)
            pem = self._files.pem
            try:
                credentials = grpc.ssl_channel_credentials(
                    pem.ca, pem.key or None, pem.certificate or None
                )
            except ValueError as error:
                raise ConfigError(
                    f"{self._tls.certificate}: invalid TLS credentials: {error}"
                ) from error
            raw = grpc.aio.secure_channel(self._address, credentials, options=options)
        FORK_GUARD.track(raw)
        return Channel(raw, pem, self._close_if_finished)
