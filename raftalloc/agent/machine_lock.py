"""The user's lock on offering this machine. The kernel releases it when its process ends.

An embedded replica holds it for as long as it is open, and writes its identity into the file. A cluster's
client holds it only while it registers the machine, and leaves the file empty.
"""

import fcntl
import os
import tempfile
from pathlib import Path
from typing import Final

from raftalloc.config.user import create_private_directory, host_directory

_FLAGS: Final = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
_HOLDER_BYTES_MAX: Final = 8192


class MachineLock:
    """The open lock file. Closing it releases the lock."""

    def __init__(self) -> None:
        try:
            create_private_directory(host_directory())
            self._descriptor = os.open(host_directory() / "machine.lock", _FLAGS, 0o600)
        except OSError:  # A service account may have no writable home.
            path = Path(tempfile.gettempdir(), f"raftalloc-{os.geteuid()}.lock")
            self._descriptor = os.open(path, _FLAGS, 0o600)

    def try_acquire(self) -> bool:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        os.ftruncate(self._descriptor, 0)
        return True

    def set_holder(self, data_directory: Path) -> None:
        holder = f"process {os.getpid()}, with its data in {data_directory}"
        os.pwrite(self._descriptor, os.fsencode(holder), 0)

    def read_holder(self) -> str:
        """Describe the embedded replica that holds the lock, or return ""."""
        return os.fsdecode(os.pread(self._descriptor, _HOLDER_BYTES_MAX, 0))

    def close(self) -> None:
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)  # A forked child may share the descriptor.
        os.close(self._descriptor)
