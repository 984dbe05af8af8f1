"""The production `LogDisk`: local files, written and synced by one background thread."""

import asyncio
import errno
import os
import threading
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from raftalloc.runtime.system import (
    SystemDisk,
    is_same_file,
    open_with_retry,
    preallocate,
    sync_data,
    sync_directory,
)

if TYPE_CHECKING:
    from collections.abc import Callable

_READ_BYTES: Final = 1 << 24
_MODE: Final = 0o644


class SystemLogFile:
    """A `LogFile` that owns a file descriptor."""

    def __init__(self, descriptor: int, path: str) -> None:
        self.path = path
        self._descriptor = descriptor
        self._opened = os.fstat(descriptor)

    def size(self) -> int:
        """Return the size in bytes, including preallocated space."""
        return os.fstat(self._descriptor).st_size

    def read(self, offset: int, count: int) -> bytes:
        """Read `count` bytes, or fewer at the end of the file."""
        parts: list[bytes] = []
        while count > 0:
            part = os.pread(self._descriptor, min(count, _READ_BYTES), offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            count -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def write_at(self, offset: int, content: bytes) -> None:
        """Write all of `content`. Continuing after a short write surfaces its cause."""
        written = os.pwrite(self._descriptor, content, offset)
        while written < len(content):
            rest = memoryview(content)[written:]
            written += os.pwrite(self._descriptor, rest, offset + written)

    def sync(self) -> None:
        """Make the written data durable. This releases the GIL."""
        sync_data(self._descriptor)
        # Writes to a deleted file succeed, but no restart would find them.
        if not is_same_file(self.path, self._opened):
            raise FileNotFoundError(errno.ENOENT, "it was deleted, moved or replaced", self.path)

    def close(self) -> None:
        """Close without syncing. Idempotent."""
        if self._descriptor >= 0:
            descriptor = self._descriptor
            self._descriptor = -1
            os.close(descriptor)


_Job = tuple["Callable[[], None]", "Callable[[OSError | None], None]"]


class _PipeQueue[Item]:
    """A queue between threads that signals each item with one byte on a pipe.

    A pipe write releases the GIL, so the consumer can run immediately. With `queue.Queue` it would
    wake, block on the GIL and have to wake again.
    """

    def __init__(self) -> None:
        self._items: deque[Item] = deque()
        self.read_fd, self._write_fd = os.pipe()

    def put(self, item: Item) -> None:
        self._items.append(item)
        os.write(self._write_fd, b"\0")

    def get(self) -> Item:
        """Block until an item is available and return it."""
        os.read(self.read_fd, 1)
        return self._items.popleft()

    def close(self) -> list[Item]:
        """Close the pipe and return the unconsumed items."""
        os.close(self.read_fd)
        os.close(self._write_fd)
        return list(self._items)


class SystemLogDisk:
    """Local WAL storage. The worker thread runs from the first `submit` until `close`."""

    def __init__(self) -> None:
        self._files = SystemDisk()
        self._created: WeakValueDictionary[str, SystemLogFile] = WeakValueDictionary()
        self._thread: threading.Thread | None = None
        self._jobs: _PipeQueue[_Job | threading.Event | None]
        self._completions: _PipeQueue[Callable[[], None]]
        self._loop: asyncio.AbstractEventLoop

    def make_directory(self, path: str) -> None:
        """Create a directory and its parents."""
        self._files.make_directory(path)

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""
        return self._files.list(path)

    def create(self, path: str, size: int) -> SystemLogFile:
        """Create a preallocated file, so that a full disk fails here and not on a later write."""
        descriptor = open_with_retry(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, _MODE)
        try:
            preallocate(descriptor, size)
        except BaseException:
            os.close(descriptor)
            raise
        file = self._created[path] = SystemLogFile(descriptor, path)
        return file

    def open(self, path: str, *, writable: bool) -> SystemLogFile:
        """Open an existing file."""
        flags = os.O_RDWR if writable else os.O_RDONLY
        return SystemLogFile(os.open(path, flags | os.O_CLOEXEC), path)

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically. A file from `create` stays usable."""
        Path(old).replace(new)
        if (file := self._created.pop(old, None)) is not None:
            file.path = new

    def remove(self, path: str) -> None:
        """Unlink a file."""
        Path(path).unlink()

    def sync_directory(self, path: str) -> None:
        """Make file creations, renames and removals in a directory durable."""
        sync_directory(path)

    def lock(self, path: str) -> Callable[[], None]:
        """Lock a file. The kernel releases the lock if the process dies."""
        return self._files.lock(path)

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Run `work` on the thread, then `done` on the loop. Always call from the same loop."""
        if self._thread is None:
            self._jobs, self._completions = _PipeQueue(), _PipeQueue()
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._completions.read_fd, lambda: self._completions.get()())
            self._thread = threading.Thread(target=self._run, name="raft-log", daemon=True)
            self._thread.start()
        self._jobs.put((work, done))

    def drain(self) -> None:
        """Block until all submitted work has run."""
        if self._thread is not None:
            drained = threading.Event()
            self._jobs.put(drained)
            drained.wait()

    def close(self) -> None:
        """Finish the submitted work and stop the thread."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None
            self._jobs.close()
            # Drop the callbacks if the loop has already closed.
            is_loop_open = not self._loop.is_closed()
            if is_loop_open:
                self._loop.remove_reader(self._completions.read_fd)
            for completion in self._completions.close():
                if is_loop_open:
                    self._loop.call_soon(completion)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            if isinstance(job, threading.Event):
                job.set()
                continue
            self._completions.put(_run_job(*job))


def _run_job(
    work: Callable[[], None], done: Callable[[OSError | None], None]
) -> Callable[[], None]:
    """Run `work` and return the completion callback for the event loop."""
    bug: Exception
    try:
        work()
    except OSError as error:
        failed = error
        return lambda: done(failed)
    except Exception as error:  # noqa: BLE001 - re-raised on the event loop
        bug = error
    else:
        return lambda: done(None)

    def crash() -> None:
        raise bug

    return crash
