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
    Described,
    Pair,
    describe,
    is_signed_by,
    make_ca,
    make_end,
)
from raftalloc.security.names import CLIENT, REPLICA, Identity

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

CA_DAYS: Final = 3_650
END_DAYS: Final = 365
LOCAL_CLIENT: Final = "local"
"""Principal of client.pem. Callers also have this name when TLS is off."""
DAY_SECONDS: Final = 86_400
RENEW_SECONDS: Final = 30 * DAY_SECONDS
"""Remaining validity below which certificates cause a warning or are renewed."""


@dataclass(frozen=True, slots=True)
class Issued:
    """Outcome of issuing one certificate.

    `status` is "made", "kept" or "stale". A stale certificate was kept but needs replacing, as
    explained by `stale_reason`.
    """

    path: str
    what: str
    until_s: int
    why: str = ""


class Authority:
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

    def init(self, *, days: int = CA_DAYS, force: bool = False) -> Issued:
        """Create the CA if it is missing. With `force`, rotate it but keep trusting old CAs."""
        if self.exists and not force:
            newest = describe(_read(self.ca_path), str(self.ca_path))[0]
            return Issued(str(self.ca_path), "kept", newest.until_s)
        trusted = _read(self.ca_path) if self.exists else b""
        ca = make_ca(self._cluster_id, now_s=self._now_s, days=days)
        self._put("ca-key.pem", ca.key, 0o600)
        self._put("ca.pem", ca.certificate + trusted, 0o644)
        made = describe(ca.certificate, str(self.ca_path))[0]
        return Issued(str(self.ca_path), "made", made.until_s)

    def forget_old(self) -> int:
        """Remove all but the newest CA from the trust bundle and return the number removed."""
        content = _read(self.ca_path)
        end = b"-----END CERTIFICATE-----\n"
        parts = [part + end for part in content.split(end) if part.strip()]
        self._put("ca.pem", parts[0], 0o644)
        return len(parts) - 1

    def replica(
        self,
        replica_id: str,
        addresses: Sequence[str],
        *,
        days: int = END_DAYS,
        force: bool = False,
    ) -> Issued:
        """Issue a replica certificate that is valid for the given IP addresses."""
        identity = Identity(self._cluster_id, REPLICA, replica_id)
        return self._issue(replica_id, identity, addresses, days, force=force)

    def client(
        self, principal: str, *, days: int = END_DAYS, force: bool = False, file: str = ""
    ) -> Issued:
        """Issue a client certificate as `<file>.pem`, by default `client-<principal>.pem`."""
        identity = Identity(self._cluster_id, CLIENT, principal)
        return self._issue(file or f"client-{principal}", identity, (), days, force=force)

    def everybody(
        self, replicas: Mapping[str, Sequence[str]], *, days: int = END_DAYS, force: bool = False
    ) -> list[Issued]:
        """Issue client.pem and all replica certificates. `replicas` maps IDs to IP addresses."""
        issued = [
            self.replica(name, addresses, days=days, force=force)
            for name, addresses in replicas.items()
        ]
        return [*issued, self.client(LOCAL_CLIENT, days=days, force=force, file="client")]

    def ensure(self, replicas: Mapping[str, Sequence[str]]) -> list[Issued]:
        """Create missing certificates and renew stale ones, unless the CA key was removed."""
        can_issue = not self.exists or (self.directory / "ca-key.pem").exists()
        if not can_issue:
            return []
        if self.exists and self._is_ending(describe(_read(self.ca_path), str(self.ca_path))[0]):
            self.init(force=True)
        self.init()
        found = self.everybody(replicas)
        stale = {each.path for each in found if each.what == "stale"}
        if not stale:
            return found
        wanted = {n: a for n, a in replicas.items() if str(self.directory / f"{n}.pem") in stale}
        renewed = [self.replica(name, addresses, force=True) for name, addresses in wanted.items()]
        if str(self.directory / "client.pem") in stale:
            renewed.append(self.client(LOCAL_CLIENT, file="client", force=True))
        return [each for each in found if each.path not in stale] + renewed

    def show(self) -> list[tuple[str, Described]]:
        """Return the path and details of every certificate in the directory."""
        paths = sorted(self.directory.glob("*.pem"))
        ends = [path for path in paths if not path.name.endswith("-key.pem")]
        return [(str(path), each) for path in ends for each in describe(_read(path), str(path))]

    def _issue(
        self, file: str, identity: Identity, addresses: Sequence[str], days: int, *, force: bool
    ) -> Issued:
        path = self.directory / f"{file}.pem"
        if path.exists() and not force:
            found = describe(_read(path), str(path))[0]
            why = self._why_stale(found, identity, addresses, path)
            return Issued(str(path), "stale" if why else "kept", found.until_s, why)
        ca = Pair(_read(self.ca_path), _read(self.directory / "ca-key.pem"))
        now = self._now_s
        pair = make_end(ca, identity, addresses=sorted({*addresses}), now_s=now, days=days)
        # Write the key first, so that readers never find a certificate without its key.
        self._put(f"{file}-key.pem", pair.key, 0o600)
        self._put(f"{file}.pem", pair.certificate, 0o644)
        return Issued(str(path), "made", describe(pair.certificate, str(path))[0].until_s)

    def _why_stale(
        self, found: Described, identity: Identity, addresses: Sequence[str], path: Path
    ) -> str:
        if found.identity != identity:
            return (
                f"issued to {found.identity.uri if found.identity else 'an unrecognized identity'}"
            )
        if missing := sorted(set(addresses) - set(found.addresses)):
            return f"not valid for {', '.join(missing)}"
        if not is_signed_by(_read(path), _read(self.ca_path)):
            return "signed by another CA"
        if self._is_ending(found):
            return "expired or expiring soon"
        return ""

    def _is_ending(self, found: Described) -> bool:
        return found.until_s - self._now_s < min(RENEW_SECONDS, (found.until_s - found.from_s) // 3)

    def _put(self, name: str, content: bytes, mode: int) -> None:
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            path = self.directory / name
            beside = self.directory / f".{name}.new"
            beside.unlink(missing_ok=True)
            with os.fdopen(
                os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb"
            ) as file:
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            beside.replace(path)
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
