"""Stop a replica whose data is deleted or replaced while it runs.

The Raft log checks its own file after every sync. This covers the event store, and an idle replica.
"""

import os
from typing import TYPE_CHECKING, Final

from raftalloc.errors import ReplicaFailed
from raftalloc.raft.wal.journal import DATA_GONE_REMEDY
from raftalloc.runtime.system import is_same_file

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftalloc.runtime.ports import Clock

POLL_SECONDS: Final = 1.0


class DirectoryWatch:
    """Calls `on_gone` once, when a path no longer names the directory that it named at first."""

    def __init__(
        self, paths: Iterable[str], clock: Clock, on_gone: Callable[[ReplicaFailed], None]
    ) -> None:
        # While a directory is open, no replacement can reuse its inode number.
        self._descriptors = {path: os.open(path, os.O_RDONLY | os.O_DIRECTORY) for path in paths}
        self._clock = clock
        self._on_gone = on_gone
        self._timer = clock.call_later(POLL_SECONDS, self._check)

    def close(self) -> None:
        self._timer.cancel()
        for descriptor in self._descriptors.values():
            os.close(descriptor)

    def _check(self) -> None:
        self._timer = self._clock.call_later(POLL_SECONDS, self._check)
        for path, descriptor in self._descriptors.items():
            if not is_same_file(path, os.fstat(descriptor)):
                self._timer.cancel()
                problem = f"{path} was deleted, moved or replaced"
                self._on_gone(ReplicaFailed(f"{problem}; {DATA_GONE_REMEDY}"))
                return
