"""Load the certificate of an HTTPS server. Browsers present none of their own."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.errors import ConfigError
from raftalloc.security.certificates import parse_certificates

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.security.certificates import CertificateInfo


@dataclass(frozen=True, slots=True)
class HttpsCertificate:
    """A server's TLS context, and the fields of its certificate."""

    context: ssl.SSLContext
    info: CertificateInfo


def load_https_certificate(certificate: Path, key: Path) -> HttpsCertificate:
    """Load a PEM certificate chain and its unencrypted key. Raises `ConfigError`."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        info = parse_certificates(certificate.read_bytes(), str(certificate))[0]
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
    return HttpsCertificate(context, info)
