"""Keep the TLS variables of a client's shell from configuring the replicas that it starts."""

import os
from pathlib import Path
from typing import Final

from raftalloc.errors import ConfigError
from raftalloc.security.names import REPLICA

_CERTIFICATE: Final = "RAFTALLOC_TLS_CERTIFICATE"
_FILES: Final = ("RAFTALLOC_TLS_CA", _CERTIFICATE, "RAFTALLOC_TLS_KEY")


def drop_client_variables() -> None:
    """Unset the variables for single TLS files if they are a client's. Replicas read the same names."""
    certificate = os.environ.get(_CERTIFICATE)
    is_client = (
        not _is_for_replicas(certificate) if certificate else "RAFTALLOC_TOKEN" in os.environ
    )
    if is_client:
        for name in _FILES:
            os.environ.pop(name, None)


def _is_for_replicas(certificate: str) -> bool:
    if "{name}" in certificate:
        return True
    # Deferred: the cryptography library is slow to import.
    from raftalloc.security.certificates import parse_certificates

    path = Path(os.environ.get("RAFTALLOC_TLS_DIRECTORY", ""), certificate)
    try:
        identity = parse_certificates(path.read_bytes(), str(path))[0].identity
    except OSError, ConfigError:  # A replica's path starts at its configured directory instead.
        return not path.name.startswith("client")
    return identity is not None and identity.role == REPLICA
