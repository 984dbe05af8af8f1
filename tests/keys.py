"""Encryption keys for tests, and searches of stored data for plaintext."""

import base64
import shutil
import sqlite3
import zlib
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from rocksdict import AccessType, Options, Rdict

from raftalloc.security.keyring import NO_ENCRYPTION, Key, Keyring, sealing_key_id

FIRST, SECOND, THIRD = (Keyring([Key(bytes(range(start, start + 32)))]) for start in (1, 50, 99))
MARK = "zqxjkvbw"
"""Part of every name that must stay hidden. It is short, so compression rarely splits it."""

with_and_without_encryption = pytest.mark.parametrize(
    "keyring", [NO_ENCRYPTION, FIRST], ids=["plain", "encrypted"]
)


def joined(*keyrings: Keyring) -> Keyring:
    return Keyring(key for keyring in keyrings for key in keyring)


def file_contents(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in (root, *root.rglob("*")) if path.is_file()}


def files_with_plaintext(root: Path) -> list[str]:
    """Search file names, raw bytes, and the decompressed contents of each database."""
    mark = MARK.encode()
    forms = [mark, mark.hex().encode(), mark.hex().upper().encode()]
    forms += [base64.b64encode(mark[skip : skip + 6]) for skip in range(3)]
    found = []
    for path, content in file_contents(root).items():
        stored = content
        if path.name == "CURRENT":
            stored = _database_contents(path.parent)
        elif path.suffix == ".db":
            stored += _rollup_contents(path)
        name = str(path.relative_to(root))
        if MARK in name or any(form in stored for form in forms):
            found.append(name)
    return sorted(found)


def secret_forms(keyring: Keyring) -> list[bytes]:
    """Return the ways in which a leaked key could be printed."""
    forms = []
    for key in keyring:
        secret = base64.b64decode(key.export())
        forms += [
            secret,
            *(text.encode() for text in (key.export()[:20], secret.hex(), str(secret)[2:30])),
        ]
    return forms


def _database_contents(path: Path) -> bytes:
    database = Rdict(str(path), Options(raw_mode=True), access_type=AccessType.read_only())
    try:
        return b"".join(key + value for key, value in database.items())
    finally:
        database.close()


def _rollup_contents(path: Path) -> bytes:
    with TemporaryDirectory() as scratch:  # Opening the original would change it.
        for file in path.parent.glob(f"{path.name}*"):
            shutil.copy(file, scratch)
        with closing(sqlite3.connect(Path(scratch) / path.name)) as database:
            values = [value for (value,) in database.execute("SELECT value FROM chunks")]
    return b"".join(zlib.decompress(value) for value in values if not sealing_key_id(value))
