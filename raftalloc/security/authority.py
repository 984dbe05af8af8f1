"""Issue and renew a cluster's certificates in a directory.

    ca.pem                                  trusted CAs, newest first
    ca-key.pem                              key of the newest CA
    n1.pem, n1-key.pem                      a replica
    client.pem, client-key.pem              the local CLI client
    client-alice.pem, client-alice-key.pem  other clients, by principal
    invited-bob-1f0c9a2e.pem                an invitation's certificate, kept for revoking it

The CA key is needed only for issuing and is best stored elsewhere. Files are overwritten only on
request, and each is replaced atomically. Keys have mode 0600.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import read_small
from raftalloc.errors import ConfigError
from raftalloc.security.certificates import (
    CertificateAndKey,
    CertificateInfo,
    create_ca,
    create_leaf,
    create_server_leaf,
    find_extra_hosts,
    find_issuers,
    parse_certificates,
    select_issuer,
)
from raftalloc.security.expiry import RENEW_SECONDS
from raftalloc.security.files import Pem
from raftalloc.security.names import CLIENT, REPLICA, Identity
from raftalloc.security.requirements import check_issuer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

CA_DAYS: Final = 3_650
LEAF_DAYS: Final = 365
AUDIT_CAS: Final = "audit-ca.crt"
"""Every CA so far, for old audit data. Nothing trusts it by default: an old key may have leaked."""
LOCAL_CLIENT: Final = "local"
"""Principal of client.pem. Callers also have this name when TLS is off."""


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
        """Save the CAs in `AUDIT_CAS`, keep only the newest in the trust bundle, and count the rest."""
        content = _read(self.ca_path)
        end = b"-----END CERTIFICATE-----\n"
        parts = [part + end for part in content.split(end) if part.strip()]
        if parts[1:]:
            saved = self.ca_path.with_name(AUDIT_CAS)
            kept = _read(saved) if saved.exists() else b""
            added = b"".join(part for part in parts if part not in kept)
            self._write_atomically(AUDIT_CAS, added + kept, 0o644)
        self._write_atomically("ca.pem", parts[0], 0o644)
        return len(parts) - 1

    def issue_replica(
        self,
        replica_id: str,
        addresses: Sequence[str],
        *,
        days: int = LEAF_DAYS,
        force: bool = False,
        extra_hosts: Sequence[str] = (),
    ) -> IssueResult:
        """Issue a replica certificate that is valid for the given IP addresses and DNS names.

        Without `extra_hosts`, it keeps the extra hosts of the certificate that it replaces.
        """
        identity = Identity(self._cluster_id, REPLICA, replica_id)
        extra_hosts = extra_hosts or self._previous_extra_hosts(replica_id)
        return self._issue(replica_id, identity, addresses, extra_hosts, days=days, force=force)

    def issue_client(
        self, principal: str, *, days: int = LEAF_DAYS, force: bool = False, file: str = ""
    ) -> IssueResult:
        """Issue a client certificate as `<file>.pem`, by default `client-<principal>.pem`."""
        identity = Identity(self._cluster_id, CLIENT, principal)
        return self._issue(file or f"client-{principal}", identity, (), (), days=days, force=force)

    def sign_client(self, principal: str, *, days: int) -> tuple[Pem, CertificateInfo]:
        """Return a client's credentials and the details of its certificate. Nothing is stored."""
        identity = Identity(self._cluster_id, CLIENT, principal)
        pair = create_leaf(
            self._load_issuer(), identity, addresses=(), now_s=self._now_s, days=days
        )
        info = parse_certificates(pair.certificate, principal)[0]
        return Pem(_read(self.ca_path), pair.certificate, pair.key), info

    def keep_copy(self, file: str, certificate: bytes) -> None:
        """Store a certificate without its key, as `<file>.pem`."""
        self._write_atomically(f"{file}.pem", certificate, 0o644)

    def issue_server(self, file: str, hosts: Sequence[str], *, force: bool = False) -> IssueResult:
        """Issue an HTTPS certificate for IP addresses and DNS names as `<file>.pem`."""
        return self._issue(file, None, hosts, (), days=LEAF_DAYS, force=force)

    def issue_all(
        self,
        replicas: Mapping[str, Sequence[str]],
        *,
        days: int = LEAF_DAYS,
        force: bool = False,
        extra_hosts: Sequence[str] = (),
    ) -> list[IssueResult]:
        """Issue client.pem and all replica certificates. `replicas` maps IDs to hosts."""
        issued = [
            self.issue_replica(name, addresses, days=days, force=force, extra_hosts=extra_hosts)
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
        paths = sorted([*self.directory.glob("*.pem"), *self.directory.glob("*.crt")])
        return [
            (str(path), info)
            for path in paths
            if path.name != "key.pem" and not path.name.endswith("-key.pem")
            for info in parse_certificates(_read(path), str(path))
        ]

    def _previous_extra_hosts(self, replica_id: str) -> tuple[str, ...]:
        path = self.directory / f"{replica_id}.pem"
        try:
            return find_extra_hosts(parse_certificates(_read(path), str(path))[0])
        except ConfigError:
            return ()  # A missing or damaged certificate can still be issued.

    def _load_issuer(self) -> CertificateAndKey:
        """Read the CA key and its certificate. Raises `ConfigError` if peers would reject them."""
        ca_path = str(self.ca_path)
        key_path = self.directory / "ca-key.pem"
        bundle = _read(self.ca_path)
        parse_certificates(bundle, ca_path)
        ca = select_issuer(CertificateAndKey(bundle, _read(key_path)), ca_path, str(key_path))
        if problem := check_issuer(parse_certificates(ca.certificate, ca_path)[0], self._now_s):
            raise ConfigError(
                f"{ca_path}: {problem}; replace the CA, or run: raftalloc certs init --force"
            )
        return ca

    def _issue(
        self,
        file: str,
        identity: Identity | None,
        addresses: Sequence[str],
        extra_hosts: Sequence[str],
        *,
        days: int,
        force: bool,
    ) -> IssueResult:
        path = self.directory / f"{file}.pem"
        if path.exists() and not force:
            info = parse_certificates(_read(path), str(path))[0]
            stale_reason = self._stale_reason(info, identity, [*addresses, *extra_hosts], path)
            return IssueResult(
                str(path), "stale" if stale_reason else "kept", info.not_after_s, stale_reason
            )
        if identity is None:
            pair = create_server_leaf(self._load_issuer(), addresses, now_s=self._now_s, days=days)
        else:
            pair = create_leaf(
                self._load_issuer(),
                identity,
                addresses=sorted({*addresses}),
                now_s=self._now_s,
                days=days,
                extra_hosts=extra_hosts,
            )
        # Write the key first, so that readers never find a certificate without its key.
        self._write_atomically(f"{file}-key.pem", pair.key, 0o600)
        self._write_atomically(f"{file}.pem", pair.certificate, 0o644)
        return IssueResult(
            str(path), "made", parse_certificates(pair.certificate, str(path))[0].not_after_s
        )

    def _stale_reason(
        self, info: CertificateInfo, identity: Identity | None, addresses: Sequence[str], path: Path
    ) -> str:
        if info.identity != identity:
            return f"issued to {info.identity.uri if info.identity else 'an unrecognized identity'}"
        if missing := sorted({host for host in addresses if not info.covers(host)}):
            return f"not valid for {', '.join(missing)}"
        bundle = _read(self.ca_path)
        parse_certificates(bundle, str(self.ca_path))
        if not find_issuers(_read(path), bundle):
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
        return read_small(path)
    except FileNotFoundError as error:
        remedy = (
            "restore the CA key, or create a new CA: raftalloc certs init --force"
            if path.name == "ca-key.pem"
            else "create a CA first: raftalloc certs init"
        )
        raise ConfigError(f"{path}: no such file; {remedy}") from error
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror or error}") from error
