"""The `raftalloc ui` command."""

import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.base.sockets import is_port_free
from raftalloc.cli import output
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.listening import load_certificate, naming_port
from raftalloc.cli.signals import shutdown_event
from raftalloc.client.client import Client
from raftalloc.web.server import serve_ui

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.security.files import TlsFiles
    from raftalloc.web.sessions import Connect

DEFAULT_PORT: Final = 7300
ATTEMPT_SECONDS: Final = 8.0
"""Longer than a replica waits for start estimates, so that it can say they are not ready."""


@cluster_command
def ui(
    connection: Connection,
    port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65535,
            help=f"Port to listen on; 0 picks any. Default: {DEFAULT_PORT}, or any if it is in use.",
        ),
    ] = None,
    host: Annotated[
        str, typer.Option(help="Address to listen on. Beyond loopback, --certificate is required.")
    ] = "127.0.0.1",
    certificate: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Serve HTTPS with this PEM certificate. Users then sign in with their own tokens.",
        ),
    ] = None,
    key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Private key of --certificate.")
    ] = None,
) -> None:
    """Serve the web UI and print a link that signs you in.

    Each link works once, and acts with this command's credentials. The UI runs until Ctrl-C.
    """
    https = load_certificate(certificate, key)
    if port is None:
        port = DEFAULT_PORT if https else choose_port(host)
    endpoints = connection.endpoints
    connect = connector(endpoints, connection.tls(), connection.timeout)
    announce = link_printer(as_json=connection.as_json)

    async def serve() -> None:
        await connect(None, stale=False).close()  # Reports invalid endpoints before listening.
        with shutdown_event() as shutdown:
            async with serve_ui(connect, announce, host=host, port=port, certificate=https):
                await shutdown.wait()

    with naming_port("--port", host, port):
        asyncio.run(serve())


def choose_port(host: str = "127.0.0.1") -> int:
    """Return the default port if it is free, and otherwise 0."""
    return DEFAULT_PORT if is_port_free(host, DEFAULT_PORT) else 0


def connector(endpoints: Sequence[str], tls: TlsFiles | None, timeout: float) -> Connect:
    """Return a factory for the UI's clients."""

    def connect(token: str | None, *, stale: bool) -> Client:
        return Client(
            endpoints,
            tls=tls,
            timeout=timeout,
            attempt_timeout=ATTEMPT_SECONDS,
            stale=stale,
            token=token,
        )

    return connect


def link_printer(*, as_json: bool) -> Callable[[str], None]:
    """Return a function that prints each sign-in link."""
    label = "Open the web UI:"

    def announce(url: str) -> None:
        nonlocal label
        if as_json:
            output.show_json({"url": url}, line=True)
        else:
            output.print_line(f"{label} {url}")
            sys.stdout.flush()
        label = "Signed in. For another browser:"

    return announce
