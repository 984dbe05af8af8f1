"""Create and edit key files. Every change is atomic and durable, and keeps the file's comments."""

import fcntl
import os
import stat
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from raftalloc.errors import ConfigError
from raftalloc.security.key_sources import read_key_file
from raftalloc.security.keyring import Key, Keyring

if TYPE_CHECKING:
    from collections.abc import Iterator


def create_key_file(path: Path) -> Key:
    """Write a new key to a new file that only its owner can read. Raises ConfigError."""
    key = Key.generate()
    with _editing(path) as target:
        if target.exists():
            raise ConfigError(f"{path} already exists; add a key with `raftalloc keys rotate`")
        _replace(target, _line(key))
    return key


def add_active_key(path: Path) -> Key:
    """Put a new key first in an existing file. Raises ConfigError."""
    key = Key.generate()
    with _editing(path) as target:
        _replace(target, _line(key) + _read(target))
    return key


def append_key(path: Path, key: Key) -> None:
    """Put a key last in a file, which is created if needed. Raises ConfigError."""
    with _editing(path) as target:
        _replace(target, (_read(target) if target.exists() else "") + _line(key))


def remove_key(path: Path, key: Key) -> None:
    """Remove a key, and its line unless the line has another key. Raises ConfigError."""
    with _editing(path) as target:
        kept = []
        for line in _read(target).splitlines(keepends=True):
            keys = Keyring.parse(line)
            others = Keyring(each for each in keys if each.id != key.id)
            kept.append(others.export() if key.id in keys.ids else line)
        _replace(target, "".join(kept))


def _line(key: Key) -> str:
    return Keyring([key]).export()


def _read(path: Path) -> str:
    """Return the text of a valid key file, ending in a newline."""
    read_key_file(str(path))
    return path.read_text(encoding="utf-8-sig", errors="replace").rstrip("\n") + "\n"


@contextmanager
def _editing(path: Path) -> Iterator[Path]:
    """Yield the real path with its directory locked, because a lost update would lose a key."""
    target = path.resolve()
    directory = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield target
        os.fsync(directory)
    finally:
        os.close(directory)


def _replace(path: Path, text: str) -> None:
    Keyring.parse(text, str(path))  # Never write a file that a replica would refuse.
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            if path.exists():  # The replica may run as another user.
                old = path.stat()
                os.fchown(descriptor, old.st_uid, old.st_gid)
                os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
            file.write(text)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)
