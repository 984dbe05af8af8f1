"""Validate a replica's certificate at startup, before any listener is opened."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.errors import ConfigError
from raftalloc.security.authority import RENEW_SECONDS
from raftalloc.security.certificates import is_signed_by, parse_certificates
from raftalloc.security.contexts import PemReloader
from raftalloc.security.names import REPLICA, Identity

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.security.files import TlsFiles

_REMEDY = "reissue it: raftalloc certs issue --force"


def check_replica_certificate(
    files: TlsFiles, cluster_id: str, replica_id: str, addresses: Sequence[str], now_s: int
) -> str:
    """Check the certificate's identity, issuer, addresses and expiry.

    Returns a warning if it expires soon, or else an empty string. Raises `ConfigError` if peers
    would reject it.
    """
    pem = PemReloader(files).pem
    info = parse_certificates(pem.certificate, files.certificate)[0]
    expected = Identity(cluster_id, REPLICA, replica_id)
    if info.identity != expected:
        actual = info.identity.uri if info.identity else info.subject
        raise ConfigError(
            f"{files.certificate}: issued to {actual}, expected {expected.uri}; {_REMEDY}"
        )
    if not is_signed_by(pem.certificate, pem.ca):
        raise ConfigError(f"{files.certificate}: not signed by a CA in {files.ca}; {_REMEDY}")
    if missing := sorted(set(addresses) - set(info.addresses)):
        raise ConfigError(f"{files.certificate}: not valid for {', '.join(missing)}; {_REMEDY}")
    if now_s >= info.not_after_s:
        raise ConfigError(f"{files.certificate}: has expired; {_REMEDY}")
    days = (info.not_after_s - now_s) // 86_400
    if info.not_after_s - now_s < RENEW_SECONDS:
        return f"{files.certificate} expires in {days} days; {_REMEDY}"
    return ""
