"""The user's saved connection and clusters, in `$XDG_CONFIG_HOME/raftalloc`.

    connection.json     the endpoints that `raftalloc connect` saved
    credentials/ID/     its ca.pem, client.pem and client-key.pem
    hosts/HOST/         a record of each directory in which `up` has run, and machine.lock

Only the owner can read these. Each file is replaced atomically, and connection.json last.
"""

import hashlib
import json
import os
import shutil
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from raftalloc.base.small_files import read_small_json, replace_file
from raftalloc.errors import ConfigError
from raftalloc.security.expiry import system_time_s
from raftalloc.security.files import Pem, TlsFiles

_DAMAGED: Final = (ValueError, KeyError, TypeError)


def user_directory() -> Path:
    """Return the directory of the user's files, which may not exist."""
    base = os.environ.get("XDG_CONFIG_HOME", "")
    return Path(base if os.path.isabs(base) else os.path.expanduser("~/.config"), "raftalloc")


def connection_path() -> Path:
    return user_directory() / "connection.json"


@dataclass(frozen=True, slots=True)
class SavedConnection:
    """The cluster that the user has joined. `node_id` is set if this machine was registered there."""

    endpoints: tuple[str, ...]
    principal: str
    node_id: str = ""

    @property
    def directory(self) -> Path:
        """Running programs reload these files, so only a renewal may reuse the directory."""
        return user_directory() / "credentials" / _digest(self.principal, *self.endpoints)

    @property
    def tls(self) -> TlsFiles:
        return TlsFiles.of_client(self.directory)

    def outage_remedy(self) -> str:
        return (
            "if the cluster that you joined is stopped, ask its owner to restart it: "
            "`raftalloc status` shows the owner the command"
        )


def load_saved_connection() -> SavedConnection | None:
    """Return the saved connection, if any. Raises ConfigError if it cannot be used."""
    path = connection_path()
    if not os.path.exists(path):
        return None
    remedy = "run `raftalloc connect` again, or `raftalloc disconnect`"
    try:
        # Otherwise anyone who can write to a shared home, such as /tmp, could redirect the user.
        if path.stat().st_uid not in (0, os.geteuid()):
            raise ConfigError(f"{path}: belongs to another user; set HOME to your own directory")
        record = read_small_json(path)
        endpoints = record["endpoints"]
        if not (endpoints and isinstance(endpoints, list)):
            raise ValueError("no endpoints")
        return SavedConnection(
            tuple(map(str, endpoints)), str(record["principal"]), str(record["node_id"])
        )
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}; {remedy}") from error
    except _DAMAGED as error:
        raise ConfigError(f"{path}: is damaged; {remedy}") from error


def save_connection(connection: SavedConnection, pem: Pem) -> None:
    """Replace the saved connection and its credentials. Raises OSError."""
    write_credentials(connection.directory, pem)
    _write_private(connection_path(), json.dumps(asdict(connection), indent=2).encode())
    for directory in connection.directory.parent.iterdir():
        if directory != connection.directory:
            shutil.rmtree(directory, ignore_errors=True)


def check_writable() -> None:
    """Raise ConfigError if a connection could not be saved."""
    nearest = next(each for each in connection_path().parents if os.path.exists(each))
    if not (nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK)):
        raise ConfigError(
            f"{user_directory()}: cannot be written; set HOME or XDG_CONFIG_HOME to your own directory"
        )


def forget_connection() -> bool:
    """Delete the saved connection and its credentials. Return whether there was one."""
    existed = os.path.exists(connection_path())
    if existed:
        connection_path().unlink()
    shutil.rmtree(user_directory() / "credentials", ignore_errors=True)
    return existed


def write_credentials(directory: Path, pem: Pem) -> TlsFiles:
    """Write a client's TLS files for their owner only."""
    files = TlsFiles.of_client(directory)
    _write_private(Path(files.ca), pem.ca)
    _write_private(Path(files.key), pem.key)
    _write_private(Path(files.certificate), pem.certificate)
    return files


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """A directory in which the user has run `up`. Its run file tells whether the cluster is still started.

    Attributes:
        work_ends_s: After `down` or SIGTERM, the time until which the cluster's work may still use this
            machine. Otherwise 0.
    """

    directory: str
    work_ends_s: int = 0

    def save(self) -> bool:
        """Return whether the record was written. A cluster must also run without a writable home."""
        try:
            _write_private(self._path(), json.dumps(asdict(self)).encode())
            for record in load_cluster_records():
                if not os.path.exists(record.directory) and record.work_ends_s < system_time_s():
                    record._path().unlink(missing_ok=True)
        except OSError:
            return False
        return True

    def _path(self) -> Path:
        return host_directory() / f"{_digest(self.directory)}.json"


def load_cluster_records() -> list[ClusterRecord]:
    """Return this host's records, latest first."""
    paths: list[Path] = []
    with suppress(OSError):
        paths += host_directory().glob("*.json")
    found = {}
    for path in paths:
        with suppress(OSError, *_DAMAGED):
            stats = path.stat()
            values = read_small_json(path)
            record = ClusterRecord(str(values["directory"]), int(values.get("work_ends_s", 0)))
            if stats.st_uid == os.geteuid():
                found[record.directory] = stats.st_mtime_ns, record
    return [record for _, record in sorted(found.values(), key=lambda each: -each[0])]


def host_directory() -> Path:
    """Keep the files of machines that share a home directory apart, even if one is renamed."""
    machine_id = ""
    with suppress(OSError, ValueError):
        machine_id = Path("/etc/machine-id").read_text(encoding="ascii").strip()
    return user_directory() / "hosts" / _digest(machine_id or os.uname().nodename)


def create_private_directory(path: Path) -> None:
    """Create a directory and its missing parents for their owner only."""
    for directory in (*reversed(path.parents), path):
        if not directory.exists():
            directory.mkdir(mode=0o700, exist_ok=True)


def _digest(*parts: str) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def _write_private(path: Path, content: bytes) -> None:
    create_private_directory(path.parent)
    replace_file(path, content, mode=0o600)
