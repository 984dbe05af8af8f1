"""A certificate authority for tests, which writes its files to a directory."""

from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.runtime.system import SystemClock
from raftalloc.security.certificates import (
    CertificateAndKey,
    create_ca,
    create_leaf,
    parse_certificates,
)
from raftalloc.security.expiry import DAY_SECONDS
from raftalloc.security.files import TlsFiles
from raftalloc.security.inspection import ReplicaCredentials
from raftalloc.security.names import CLIENT, REPLICA, Identity
from raftalloc.security.serials import read_serial_and_expiry

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


def now_s() -> int:
    return SystemClock().wall_ms() // 1000


def renew_all(directory: Path, *, expires_s: int, pattern: str = "*") -> list[str]:
    """Replace the certificates in a CA's directory, and return the old serial numbers."""
    ca = CertificateAndKey(*((directory / name).read_bytes() for name in ("ca.pem", "ca-key.pem")))
    days = (expires_s - now_s()) // DAY_SECONDS + 1
    serials = []
    for key in sorted(directory.glob(f"{pattern}-key.pem")):
        certificate = key.with_name(key.name.replace("-key", ""))
        old = parse_certificates(certificate.read_bytes(), str(certificate))[0]
        if old.identity is not None:
            serials.append(read_serial_and_expiry(certificate.read_bytes())[0])
            issued_s = expires_s - days * DAY_SECONDS
            new = create_leaf(ca, old.identity, addresses=old.hosts, now_s=issued_s, days=days)
            key.write_bytes(new.key)
            certificate.write_bytes(new.certificate)
    return serials


def load_replica(
    files: TlsFiles,
    cluster_id: str = "g",
    *,
    host: str = "127.0.0.1",
    now: Callable[[], int] = now_s,
) -> ReplicaCredentials:
    """Load the files as replica n1 does at startup."""
    return ReplicaCredentials(files, Identity(cluster_id, REPLICA, "n1"), host, now)


class Authority:
    """A cluster's CA. Repeated calls with the same name return the same files."""

    def __init__(self, directory: Path, cluster_id: str) -> None:
        self.directory = directory
        self.cluster_id = cluster_id
        self.ca = create_ca(cluster_id, now_s=now_s(), days=30)
        directory.mkdir(parents=True, exist_ok=True)
        self.bundle = directory / "ca.pem"
        self.bundle.write_bytes(self.ca.certificate)

    def replica(self, name: str, *, ca: CertificateAndKey | None = None) -> TlsFiles:
        return self.files(Identity(self.cluster_id, REPLICA, name), f"{name}", ca=ca)

    def client(self, name: str, *, ca: CertificateAndKey | None = None) -> TlsFiles:
        return self.files(Identity(self.cluster_id, CLIENT, name), f"client-{name}", ca=ca)

    def files(
        self,
        identity: Identity,
        file: str,
        *,
        ca: CertificateAndKey | None = None,
        issued_s: int | None = None,
        days: int = 30,
        reissue: bool = False,
        addresses: Sequence[str] = ("127.0.0.1", "::1"),
    ) -> TlsFiles:
        certificate, key = self.directory / f"{file}.pem", self.directory / f"{file}-key.pem"
        if reissue or not certificate.exists():
            made = now_s() if issued_s is None else issued_s
            pair = create_leaf(ca or self.ca, identity, addresses=addresses, now_s=made, days=days)
            certificate.write_bytes(pair.certificate)
            key.write_bytes(pair.key)
        return TlsFiles(str(self.bundle), str(certificate), str(key))

    def renew_ca(self) -> None:
        """Create a new CA, and trust it alongside the old one."""
        self.old_ca, self.ca = self.ca, create_ca(self.cluster_id, now_s=now_s(), days=30)
        self.bundle.write_bytes(self.ca.certificate + self.old_ca.certificate)

    def trust_only_new(self) -> None:
        self.bundle.write_bytes(self.ca.certificate)

    def reissue(self, name: str) -> TlsFiles:
        return self.files(Identity(self.cluster_id, REPLICA, name), name, reissue=True)

    def of_old_ca(self, name: str) -> TlsFiles:
        return self.files(Identity(self.cluster_id, REPLICA, name), f"old-{name}", ca=self.old_ca)
