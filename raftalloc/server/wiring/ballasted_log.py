"""Keep the Raft log writable on a full disk, with the space of the ballast. A sync is never retried."""

import shutil
from typing import TYPE_CHECKING

from raftalloc.raft.wal.segments import HEADER_BYTES, SUFFIX, TEMP_SUFFIX
from raftalloc.storage.ballast import BYTES_MAX
from raftalloc.storage.disk_space import is_disk_full

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import LogDisk, LogFile
    from raftalloc.storage.ballast import Ballast


class BallastedLogDisk:
    """A `LogDisk` whose segments are sparse files while the disk is nearly full."""

    def __init__(self, inner: LogDisk, ballast: Ballast) -> None:
        self._inner = inner
        self._ballast = ballast
        self.make_directory = inner.make_directory
        self.list = inner.list
        self.rename = inner.rename
        self.remove = inner.remove
        self.sync_directory = inner.sync_directory
        self.lock = inner.lock
        self.submit = inner.submit
        self.drain = inner.drain
        self.close = inner.close

    def open(self, path: str, *, writable: bool) -> LogFile:
        return _BallastedFile(self._inner.open(path, writable=writable), self._ballast)

    def create(self, path: str, size: int) -> LogFile:
        if not path.endswith(SUFFIX + TEMP_SUFFIX):
            return self._inner.create(path, size)
        return _retry_if_full(self._ballast, self._create_segment, path, size)

    def _create_segment(self, path: str, size: int) -> LogFile:
        if shutil.disk_usage(self._ballast.directory).free >= size + BYTES_MAX:
            return _BallastedFile(self._inner.create(path, size), self._ballast)
        # A whole segment can be larger than the ballast, which the event store needs too.
        file = self._inner.create(path, HEADER_BYTES)
        try:
            file.write_at(size - 1, b"\0")
        except OSError:
            file.close()
            raise
        return _BallastedFile(file, self._ballast)


class _BallastedFile:
    def __init__(self, inner: LogFile, ballast: Ballast) -> None:
        self._inner = inner
        self._ballast = ballast
        self.size = inner.size
        self.read = inner.read
        self.sync = inner.sync
        self.close = inner.close

    def write_at(self, offset: int, content: bytes) -> None:
        _retry_if_full(self._ballast, self._inner.write_at, offset, content)


def _retry_if_full[Result](
    ballast: Ballast, write: Callable[..., Result], *arguments: object
) -> Result:
    try:
        return write(*arguments)
    except OSError as error:
        if not is_disk_full(error):
            raise
    ballast.release_after_failed_write()
    return write(*arguments)
