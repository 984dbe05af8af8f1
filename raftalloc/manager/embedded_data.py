"""Decide whether the embedded data in the working directory takes precedence over the user's cluster.

A program that runs before `up` leaves data with nothing in it, which must not hide the cluster.
"""

import fcntl
import itertools
import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftalloc.base.installation import is_client_only
from raftalloc.base.small_files import read_small, replace_file
from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.config.options import EMBEDDED_REPLICA, Storage
from raftalloc.errors import RaftallocError

_BLANK_FILE: Final = "blank"
"""Caches an inspection that found nothing. It holds the result of `_last_opening` at that time."""


def default_directory() -> Path:
    """Return ./raftalloc-data/local, or ./raftalloc-data if an early release stored its data there."""
    base = Path(Storage().data_dir)
    return base if os.path.exists(base / "identity.json") else base / EMBEDDED_REPLICA


def is_in_use(directory: Path) -> bool:
    """Return whether data is open, or has anything registered, set or waiting. Unreadable data counts."""
    if not os.path.exists(directory):
        return False
    try:
        return not _is_blank(directory)
    except OSError, RaftallocError:
        return True


def set_aside_command(directory: Path) -> str:
    """Return the shell command after which programs no longer find the data."""
    directory = directory.absolute()
    backups = (f"{directory}.old{number or ''}" for number in itertools.count())
    backup = next(path for path in backups if not os.path.exists(path))
    return shlex.join(["mv", str(directory), backup])


def _is_blank(directory: Path) -> bool:
    if not os.listdir(directory):
        return True
    opening = _last_opening(directory)
    with suppress(FileNotFoundError):
        if read_small(directory / _BLANK_FILE) == opening:
            return True
    if is_client_only() or not _inspect(directory) or _last_opening(directory) != opening:
        return False
    if os.path.exists(directory / "identity.json"):  # Until then, a replica rejects unknown files.
        with suppress(OSError):  # The next program inspects the data again.
            replace_file(directory / _BLANK_FILE, opening)
    return True


def _last_opening(directory: Path) -> bytes:
    """Identify the latest opening, which in every release rewrites the lock file. Raises OSError if still open."""
    with (directory / "lock").open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return b"%s %d" % (lock.read(32), os.fstat(lock.fileno()).st_mtime_ns)


def _inspect(directory: Path) -> bool:
    from raftalloc.server.blank_data import is_blank  # Slow to import.

    thread = LoopThread()  # The caller may be on an event loop.
    try:
        return thread.block_on(is_blank(directory))
    finally:
        thread.stop()
