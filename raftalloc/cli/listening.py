"""Options and errors of the commands that listen on a port."""

import errno
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.config.options import Address
from raftalloc.errors import InvalidRequest
from raftalloc.security.https import HttpsCertificate

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

ProbeAddress = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz here, without TLS."
    ),
]


def parse_probe_address(text: str | None) -> Address | None:
    if not text:
        return None
    with suppress(ValueError):
        if 0 < (address := Address.parse(text)).port < 1 << 16:
            return address
    raise InvalidRequest(
        "http", f"{text!r:.80} is not a valid address", "use HOST:PORT, such as 127.0.0.1:7400"
    )


def load_certificate(certificate: Path | None, key: Path | None) -> HttpsCertificate | None:
    if (certificate is None) != (key is None):
        missing = "key" if key is None else "certificate"
        raise InvalidRequest(missing, "is required for HTTPS", "set both --certificate and --key")
    return HttpsCertificate(certificate, key) if certificate and key else None


@contextmanager
def naming_port(option: str, host: str, port: int) -> Iterator[None]:
    """Name the address and its option if the block finds that it is in use."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise OSError(
            error.errno, f"is in use; choose another {option}", f"{host}:{port}"
        ) from error
