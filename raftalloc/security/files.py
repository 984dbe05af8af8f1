"""Locate and read the CA bundle, certificate and private key used for mutual TLS."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftalloc.errors import ConfigError

FILE_BYTES_MAX: Final = 1 << 20
Signature = tuple[tuple[int, int, int], ...]
"""The (inode, size, mtime) of each file, used to detect changes."""


@dataclass(frozen=True, slots=True)
class Pem:
    """The contents of the files named by `TlsFiles`."""

    ca: bytes
    certificate: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of the PEM files for mutual TLS.

    Attributes:
        ca: Trusted CA certificates. The file can hold several, as during a CA rotation.
        certificate: The certificate to present to peers. A client with a bearer token needs none.
        key: The certificate's unencrypted private key.
    """

    ca: str
    certificate: str = ""
    key: str = ""

    @classmethod
    def of_client(cls, directory: str | Path, name: str = "client") -> TlsFiles:
        """Locate client files written by `raftalloc certs issue`, without reading them.

        Args:
            directory: The certificate directory.
            name: Base name of the client's files, such as "client-alice".

        Returns:
            The paths of `ca.pem`, `<name>.pem` and `<name>-key.pem`.
        """
        base = Path(directory)
        return cls(str(base / "ca.pem"), str(base / f"{name}.pem"), str(base / f"{name}-key.pem"))

    def signature(self) -> Signature:
        """Return a value that changes when any of the files is modified or replaced.

        Raises:
            ConfigError: A file is missing or inaccessible.
        """
        return tuple(_stat(path) for path in (self.ca, self.certificate, self.key) if path)

    def read(self) -> Pem:
        """Return the contents of all three files.

        Raises:
            ConfigError: A file is unreadable, larger than 1 MiB or not in PEM format.
        """
        if not (self.certificate or self.key):
            return Pem(_read(self.ca), b"", b"")
        return Pem(_read(self.ca), _read(self.certificate), _read(self.key))


def _stat(path: str) -> tuple[int, int, int]:
    try:
        stats = os.stat(path)
    except OSError as error:
        raise _read_error(path, error) from error
    return stats.st_ino, stats.st_size, stats.st_mtime_ns


def _read(path: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise _read_error(path, error) from error
    if len(content) > FILE_BYTES_MAX or b"-----BEGIN " not in content:
        raise ConfigError(
            f"{path}: not a valid PEM file; reissue it: raftalloc certs issue --force"
        )
    return content


def _read_error(path: str, error: OSError) -> ConfigError:
    is_client = Path(path).name.startswith("client")
    if isinstance(error, PermissionError) and is_client:
        return ConfigError(
            f"{path}: cannot be read: {error.strerror}; check its permissions or, if it is another "
            "user's, ask that user for `raftalloc invite` and run `raftalloc connect`"
        )
    if isinstance(error, FileNotFoundError) and is_client and (name := _find_named_client(path)):
        return ConfigError(
            f"{path}: no such file; to use {name}.pem, rename it to client.pem and "
            f"{name}-key.pem to client-key.pem"
        )
    if isinstance(error, FileNotFoundError):
        return ConfigError(
            f"{path}: no such file; create certificates with `raftalloc certs init` and "
            "`raftalloc certs issue`, correct the path ([tls], RAFTALLOC_TLS_*), "
            'or set [tls] mode = "off" (loopback only)'
        )
    return ConfigError(f"{path}: cannot be read: {error.strerror or error}; check its permissions")


def _find_named_client(path: str) -> str:
    """Return the base name of a client whose files were copied beside `path` as issued, or ""."""
    directory = Path(path).parent
    if os.path.exists(directory / "client.pem") or os.path.exists(directory / "ca-key.pem"):
        return ""
    keys = sorted(directory.glob("client-?*-key.pem"))
    return keys[0].name.removesuffix("-key.pem") if keys else ""
