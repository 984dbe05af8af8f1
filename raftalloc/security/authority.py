"""Issue and renew a cluster's certificates in a directory.

    ca.pem                                  trusted CAs, newest first
    ca-key.pem                              key of the newest CA
    n1.pem, n1-key.pem                      a replica
    client.pem, client-key.pem              the local CLI client
    client-alice.pem, client-alice-key.pem  other clients, by principal

The CA key is needed only for issuing and is best stored elsewhere. Files are overwritten only on
request, and each is replaced atomically. Keys have mode 0600.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.errors import ConfigError
from raftalloc.security.certificates import (
    CertificateAndKey,
    CertificateInfo,
    create_ca,
    create_leaf,
    is_signed_by,
    parse_certificates,
)
from raftalloc.security.names import CLIENT, REPLICA, Identity

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

CA_DAYS: Final = 3_650
LEAF_DAYS: Final = 365
LOCAL_CLIENT: Final = "local"
"""Principal of client.pem. Callers also have this name when TLS is off."""
DAY_SECONDS: Final = 86_400
RENEW_SECONDS: Final = 30 * DAY_SECONDS
"""Remaining validity below which certificates cause a warning or are renewed."""


@dataclass(frozen=True, slots=True)
class IssueResult:
    """Outcome of issuing one certificate.

    `status` is "made", "kept" or "stale". A stale certificate was kept but needs replacing, as
    explained by `stale_reason`.
    """

    path: str
    status: str
    not_after_s: int
    stale_reason: str = ""


class CertificateAuthority:
    """One cluster's certificate directory. `now_s` is the Unix time in seconds."""

    def __init__(self, directory: str | Path, cluster_id: str, now_s: int) -> None:
        self.directory = Path(directory)
        self._cluster_id = cluster_id
        self._now_s = now_s

    @property
    def ca_path(self) -> Path:
        """Path of the trust bundle."""
        return self.directory / "ca.pem"

    @property
    def exists(self) -> bool:
        """Whether the CA has been created."""
        return self.ca_path.exists()

    def init(self, *, days: int = CA_DAYS, force: bool = False) -> IssueResult:
        """Create the CA if it is missing. With `force`, rotate it but keep trusting old CAs."""
        if self.exists and not force:
            newest = parse_certificates(_read(self.ca_path), str(self.ca_path))[0]
            return IssueResult(str(self.ca_path), "kept", newest.not_after_s)
        trusted = _read(self.ca_path) if self.exists else b""
        ca = create_ca(self._cluster_id, now_s=self._now_s, days=days)
        self._write_atomically("ca-key.pem", ca.key, 0o600)
        self._write_atomically("ca.pem", ca.certificate + trusted, 0o644)
        created = parse_certificates(ca.certificate, str(self.ca_path))[0]
        return IssueResult(str(self.ca_path), "made", created.not_after_s)

    def remove_old_cas(self) -> int:
        """Remove all but the newest CA from the trust bundle and return the number removed."""
        content = _read(self.ca_path)
        end = b"-----END CERTIFICATE-----\n"
        parts = [part + end for part in content.split(end) if part.strip()]
        self._write_atomically("ca.pem", parts[0], 0o644)
        return len(parts) - 1

    def issue_replica(
        self,
        replica_id: str,
        addresses: Sequence[str],
        *,
        days: int = LEAF_DAYS,
        force: bool = False,
    ) -> IssueResult:
        """Issue a replica certificate that is valid for the given IP addresses."""
        identity = Identity(self._cluster_id, REPLICA, replica_id)
        return self._issue(replica_id, identity, addresses, days, force=force)

    def issue_client(
        self, principal: str, *, days: int = LEAF_DAYS, force: bool = False, file: str = ""
    ) -> IssueResult:
        """Issue a client certificate as `<file>.pem`, by default `client-<principal>.pem`."""
        identity = Identity(self._cluster_id, CLIENT, principal)
        return self._issue(file or f"client-{principal}", identity, (), days, force=force)

    def issue_all(
        self, replicas: Mapping[str, Sequence[str]], *, days: int = LEAF_DAYS, force: bool = False
    ) -> list[IssueResult]:
        """Issue client.pem and all replica certificates. `replicas` maps IDs to IP addresses."""
        issued = [
            self.issue_replica(name, addresses, days=days, force=force)
            for name, addresses in replicas.items()
        ]
        return [*issued, self.issue_client(LOCAL_CLIENT, days=days, force=force, file="client")]

    def ensure_valid(self, replicas: Mapping[str, Sequence[str]]) -> list[IssueResult]:
        """Create missing certificates and renew stale ones, unless the CA key was removed."""
        can_issue = not self.exists or (self.directory / "ca-key.pem").exists()
        if not can_issue:
            return []
        if self.exists and self._needs_renewal(
            parse_certificates(_read(self.ca_path), str(self.ca_path))[0]
        ):
            self.init(force=True)
        self.init()
        results = self.issue_all(replicas)
        stale = {result.path for result in results if result.status == "stale"}
        if not stale:
            return results
        stale_replicas = {
            name: addresses
            for name, addresses in replicas.items()
            if str(self.directory / f"{name}.pem") in stale
        }
        renewed = [
            self.issue_replica(name, addresses, force=True)
            for name, addresses in stale_replicas.items()
        ]
        if str(self.directory / "client.pem") in stale:
            renewed.append(self.issue_client(LOCAL_CLIENT, file="client", force=True))
        return [result for result in results if result.path not in stale] + renewed

    def list_certificates(self) -> list[tuple[str, CertificateInfo]]:
        """Return the path and details of every certificate in the directory."""
        paths = sorted(self.directory.glob("*.pem"))
        certificate_paths = [path for path in paths if not path.name.endswith("-key.pem")]
        return [
            (str(path), info)
            for path in certificate_paths
            for info in parse_certificates(_read(path), str(path))
        ]

    def _issue(
        self, file: str, identity: Identity, addresses: Sequence[str], days: int, *, force: bool
    ) -> IssueResult:
        path = self.directory / f"{file}.pem"
        if path.exists() and not force:
            info = parse_certificates(_read(path), str(path))[0]
            stale_reason = self._stale_reason(info, identity, addresses, path)
            return IssueResult(
                str(path), "stale" if stale_reason else "kept", info.not_after_s, stale_reason
            )
        ca = CertificateAndKey(_read(self.ca_path), _read(self.directory / "ca-key.pem"))
        now = self._now_s
        pair = create_leaf(ca, identity, addresses=sorted({*addresses}), now_s=now, days=days)
        # Write the key first, so that readers never find a certificate without its key.
        self._write_atomically(f"{file}-key.pem", pair.key, 0o600)
        self._write_atomically(f"{file}.pem", pair.certificate, 0o644)
        return IssueResult(
            str(path), "made", parse_certificates(pair.certificate, str(path))[0].not_after_s
        )

    def _stale_reason(
        self, info: CertificateInfo, identity: Identity, addresses: Sequence[str], path: Path
    ) -> str:
        if info.identity != identity:
            return f"issued to {info.identity.uri if info.identity else 'an unrecognized identity'}"
        if missing := sorted(set(addresses) - set(info.addresses)):
            return f"not valid for {', '.join(missing)}"
        if not is_signed_by(_read(path), _read(self.ca_path)):
            return "signed by another CA"
        if self._needs_renewal(info):
            return "expired or expiring soon"
        return ""

    def _needs_renewal(self, info: CertificateInfo) -> bool:
        return info.not_after_s - self._now_s < min(
            RENEW_SECONDS, (info.not_after_s - info.not_before_s) // 3
        )

    def _write_atomically(self, name: str, content: bytes, mode: int) -> None:
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            path = self.directory / name
            temp_path = self.directory / f".{name}.new"
            temp_path.unlink(missing_ok=True)
            with os.fdopen(
                os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb"
            ) as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            temp_path.replace(path)
        except OSError as error:
            reason = error.strerror or str(error)
            raise ConfigError(
                f"{self.directory / name}: cannot be written: {reason}; choose another --directory"
            ) from error


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError as error:
        remedy = (
            "restore the CA key, or create a new CA: raftalloc certs init --force"
            if path.name == "ca-key.pem"
            else "create a CA first: raftalloc certs init"
        )
        raise ConfigError(f"{path}: no such file; {remedy}") from error
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror or error}") from error
