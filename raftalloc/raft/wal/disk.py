"""The disk of production beneath the Raft log: files of this machine, and one thread that writes and syncs them."""

from __future__ import annotations

import asyncio
import os
import threading
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from raftalloc.system import SystemDisk, open_patiently, sync_directory

if TYPE_CHECKING:
    from collections.abc import Callable

_READ_BYTES: Final = 1 << 24
_MODE: Final = 0o644
Item = TypeVar("Item")


class SystemLogFile:
    """A file by its descriptor."""

    def __init__(self, descriptor: int) -> None:
        """Takes the descriptor over."""
        self._descriptor = descriptor

    def size(self) -> int:
        """Bytes, what was preallocated included."""
        return os.fstat(self._descriptor).st_size

    def read(self, offset: int, count: int) -> bytes:
        """Up to `count` bytes; fewer at the end of the file."""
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
        """All of `content`; a short write is gone on with, and then says why it was short."""
        written = os.pwrite(self._descriptor, content, offset)
        while written < len(content):
            rest = memoryview(content)[written:]
            written += os.pwrite(self._descriptor, rest, offset + written)

    def sync(self) -> None:
        """Wait for fdatasync. The interpreter is let go meanwhile."""
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Let go, without a sync."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


_Job = tuple["Callable[[], None]", "Callable[[OSError | None], None]"]


class _Line(Generic[Item]):
    """Things handed from thread to thread, a byte in a pipe for each.

    A pipe is written to without the interpreter's lock, so that who is woken by it can go on at once. A queue is not:
    there the one that is woken waits for that lock, and is woken again. That is half of what it costs.
    """

    def __init__(self) -> None:
        """Two descriptors, until `close`."""
        self._items: deque[Item] = deque()
        self.ears, self._mouth = os.pipe()

    def put(self, item: Item) -> None:
        """Hand it on."""
        self._items.append(item)
        os.write(self._mouth, b"\0")

    def get(self) -> Item:
        """The next; waits for it."""
        os.read(self.ears, 1)
        return self._items.popleft()

    def close(self) -> list[Item]:
        """Answers what nobody took."""
        os.close(self.ears)
        os.close(self._mouth)
        return list(self._items)


class SystemLogDisk:
    """Files of this machine. The thread starts with the first `submit`, and ends with `close`."""

    def __init__(self) -> None:
        """Touches nothing."""
        self._files = SystemDisk()
        self._thread: threading.Thread | None = None
        self._jobs: _Line[_Job | threading.Event | None]
        self._answers: _Line[Callable[[], None]]
        self._loop: asyncio.AbstractEventLoop

    def make_directory(self, path: str) -> None:
        """Also its parents."""
        self._files.make_directory(path)

    def list(self, path: str) -> list[str]:
        """Names in a directory, sorted; empty where there is none."""
        return self._files.list(path)

    def create(self, path: str, size: int) -> SystemLogFile:
        """A new file whose blocks are reserved, so that a full disk shows here and not later."""
        descriptor = open_patiently(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, _MODE)
        try:
            os.posix_fallocate(descriptor, 0, size)
        except BaseException:
            os.close(descriptor)
            raise
        return SystemLogFile(descriptor)

    def open(self, path: str, *, writable: bool) -> SystemLogFile:
        """A file that is there."""
        flags = os.O_RDWR if writable else os.O_RDONLY
        return SystemLogFile(os.open(path, flags | os.O_CLOEXEC))

    def rename(self, old: str, new: str) -> None:
        """In one step."""
        Path(old).replace(new)

    def remove(self, path: str) -> None:
        """The name; the space follows."""
        Path(path).unlink()

    def sync_directory(self, path: str) -> None:
        """Names made, renamed and removed in it are on the disk when this returns."""
        sync_directory(path)

    def lock(self, path: str) -> Callable[[], None]:
        """Hold `path` for this process; the kernel lets go when the process dies, however it does."""
        return self._files.lock(path)

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Hand `work` to the thread; `done` is called on the loop, which is always the same."""
        if self._thread is None:
            self._jobs, self._answers = _Line(), _Line()
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._answers.ears, lambda: self._answers.get()())
            self._thread = threading.Thread(target=self._run, name="raft-log", daemon=True)
            self._thread.start()
        self._jobs.put((work, done))

    def drain(self) -> None:
        """Block until everything submitted has run."""
        if self._thread is not None:
            reached = threading.Event()
            self._jobs.put(reached)
            reached.wait()

    def close(self) -> None:
        """Let the thread finish what it was given, and end."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None
            self._jobs.close()
            # A loop that was closed meanwhile has nobody left to tell.
            is_there = not self._loop.is_closed()
            if is_there:
                self._loop.remove_reader(self._answers.ears)
            for answer in self._answers.close():
                if is_there:
                    self._loop.call_soon(answer)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            if isinstance(job, threading.Event):
                job.set()
                continue
            self._answers.put(_outcome(*job))


def _outcome(
    work: Callable[[], None], done: Callable[[OSError | None], None]
) -> Callable[[], None]:
    """Run `work`; what is to be called on the loop then."""
    bug: Exception
    try:
        work()
    except OSError as error:
        failed = error
        return lambda: done(failed)
    except Exception as error:  # noqa: BLE001 - the boundary of the thread: raised again on the loop
        bug = error
    else:
        return lambda: done(None)

    def crash() -> None:
        raise bug

    return crash
