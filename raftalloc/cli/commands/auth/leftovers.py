"""Warn of the certificates of a removed principal, which work again if its name is reused.

The cluster has no list of certificates, so only those beside the CA's certificate can be named.
"""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.cli import output
from raftalloc.cli.commands.auth.calls import fetch
from raftalloc.errors import ConfigError, Forbidden, Unauthenticated

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.cli.connection import Connection


def warn_about_certificates(connection: Connection, principals: Collection[str]) -> None:
    """Name the valid certificates of those `principals` that have no binding left."""
    tls = connection.tls() if principals else None
    if tls is None:
        return
    # The change is made, so it must not fail here: the caller may have removed its own role and token.
    with suppress(ConfigError, Forbidden, Unauthenticated):
        certificates = _find_certificates(Path(tls.ca).parent, principals)
        if not certificates:
            return
        listing = fetch(connection)
        revoked = {each.serial for each in listing.revoked_certificates}
        for principal, path, serial in certificates:
            if principal in listing.former_principals and serial not in revoked:
                warning = f"warning: {path} works again if {principal} gets a new binding"
                remedy = f"revoke it with `raftalloc auth revoke {serial}`"
                output.print_line(warning, note=remedy, error=True)


def _find_certificates(directory: Path, principals: Collection[str]) -> list[tuple[str, str, str]]:
    """Return the principal, path and serial number of their unexpired certificates."""
    # These are slow to import.
    from raftalloc.security.authority import CertificateAuthority
    from raftalloc.security.expiry import system_time_s
    from raftalloc.security.names import CLIENT

    now_s = system_time_s()
    authority = CertificateAuthority(directory, "", now_s)  # A listing needs no cluster ID.
    return [
        (owner.name, path, info.serial)
        for path, info in authority.list_certificates()
        if (owner := info.identity) and owner.role == CLIENT and owner.name in principals
        if info.not_after_s > now_s
    ]
