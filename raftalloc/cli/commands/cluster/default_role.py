"""Decide whether `raftalloc status` warns about the role of certificates without a binding."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.base.installation import is_client_only
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.client.client import Client
    from raftalloc.security.files import TlsFiles


async def needs_attention(
    client: Client, tls: TlsFiles | None, replica_ids: Collection[str]
) -> bool:
    """Return whether the caller can change the default role, and a certificate may have it."""
    if tls is None:
        return True
    try:
        issued = _issued_principals(Path(tls.ca).parent, replica_ids)
        if issued is not None and not issued:
            return False
        grants = (await client.access.who_am_i()).grants
        if not any(
            "manage-access" in each.permissions and not each.binding.quota for each in grants
        ):
            return False
        bound = {each.principal for each in (await client.access.list_access()).bindings}
    except (RaftallocError, OSError):
        return True
    return issued is None or bool(issued - bound)


def _issued_principals(directory: Path, replica_ids: Collection[str]) -> set[str] | None:
    """Return the principals of the clients' certificates, or None if the CA is elsewhere.

    A directory that has only the files of a new cluster gives none.
    """
    if not (directory / "ca-key.pem").exists():
        return None
    files = {path.stem.removesuffix("-key") for path in directory.glob("*.pem")}
    if files <= {"ca", "client", *replica_ids}:
        return set()
    if is_client_only():
        return None
    # Deferred: the cryptography library is slow to import.
    from raftalloc.security.authority import CertificateAuthority

    identities = (
        info.identity for _, info in CertificateAuthority(directory, "", 0).list_certificates()
    )
    return {each.name for each in identities if each and each.name not in replica_ids}
