"""A simulated disk for the Raft log, with power loss, torn writes, I/O errors and latency.

File contents and directory entries each have a cached version, which survives a process crash, and
a durable version, which survives power loss. Sector writes are atomic.
"""

import errno
import os
import posixpath
from collections import Counter, deque
from typing import TYPE_CHECKING, Protocol

from raftalloc.errors import DataDirectoryError
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from tools.simulation.faults.plan import FaultPlan

SECTOR = 512
NEVER = 1 << 62
HUNG_POLL_SECONDS = 0.05


class Rng(Protocol):
    """The part of `random.Random` and `ports.Rng` that the disk uses."""

    def random(self) -> float:
        """Return a number in [0, 1)."""


class Timers(Protocol):
    """The part of `ports.Clock` that the disk uses."""

    def call_later(self, seconds: float, callback: Callable[[], None]) -> object:
        """Call back, unless the process has died by then."""


class Killed(BaseException):
    """The process crashed during a disk operation."""


class Inode:
    """The cached and durable contents of a file."""

    def __init__(self, size: int) -> None:
        self.content = bytearray(size)
        self.durable = bytearray()
        self.dirty: list[tuple[int, bytes]] = []

    def sync(self) -> None:
        size = len(self.content)
        self.durable.extend(bytes(max(0, size - len(self.durable))))
        for offset, data in self.dirty:
            self.durable[offset : offset + len(data)] = data
        self.dirty.clear()

    def lose_power(self, survival: float, rng: Rng) -> None:
        """Keep each unsynced sector with probability `survival`."""
        if self.dirty and survival:
            self.durable.extend(bytes(max(0, len(self.content) - len(self.durable))))
        for offset, data in self.dirty:
            at = 0
            while at < len(data):
                end = min(len(data), (offset + at) // SECTOR * SECTOR + SECTOR - offset)
                if rng.random() < survival:
                    self.durable[offset + at : offset + end] = data[at:end]
                at = end
        self.dirty.clear()
        self.content = bytearray(self.durable)


class SimulatedFile:
    """A file handle, valid until its process ends."""

    def __init__(self, disk: SimulatedDisk, inode: Inode) -> None:
        self._disk, self._inode, self._generation = disk, inode, disk.generation

    def size(self) -> int:
        return len(self._inode.content)

    def read(self, offset: int, count: int) -> bytes:
        self._disk.begin_operation("read", self._generation)
        return bytes(self._inode.content[offset : offset + count])

    def write_at(self, offset: int, content: bytes) -> None:
        inode = self._inode
        try:
            self._disk.begin_operation("write", self._generation)
        except OSError, Killed:
            # A torn write keeps a prefix of whole sectors.
            end = offset + int(self._disk.rng.random() * (len(content) + 1))
            content = content[: max(0, end // SECTOR * SECTOR - offset)]
            self._put(inode, offset, content)
            raise
        self._put(inode, offset, content)

    def _put(self, inode: Inode, offset: int, content: bytes) -> None:
        if content:
            end = offset + len(content)
            inode.content.extend(bytes(max(0, end - len(inode.content))))
            inode.content[offset:end] = content
            inode.dirty.append((offset, bytes(content)))

    def sync(self) -> None:
        try:
            self._disk.begin_operation("sync", self._generation)
        except OSError:
            # Like Linux, mark the pages clean without writing them, so that a later sync skips
            # them.
            self._inode.dirty.clear()
            raise
        self._inode.sync()

    def close(self) -> None:
        """Do nothing, since a handle holds no resources."""


class SimulatedDisk:
    """A `ports.LogDisk` that can be reopened after `kill` or `cut_power`.

    Submitted work runs after `seconds()` on `timers`, or on `run_one` if there are no timers.
    `fail` injects errors into read, write, sync, create, rename, remove or sync_directory. After
    `kill_after` operations, the next one raises `Killed`.
    """

    def __init__(self, rng: Rng, timers: Timers | None = None) -> None:
        self.rng = rng
        self.timers = timers
        self.seconds: Callable[[], float] = lambda: 0.0005
        self.generation = 0
        self.is_hung = False
        self.throttle_seconds = 0.0
        self.kill_after = NEVER
        self.counts: Counter[str] = Counter()
        self.files: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._unsynced_names: dict[str, list[tuple[str, Inode | None]]] = {}
        self._faults: dict[str, tuple[int, int]] = {}
        self._jobs: deque[tuple[Callable[[], None], Callable[[OSError | None], None]]] = deque()
        self._locks: set[str] = set()

    # Faults

    def fail(self, kind: str, code: int = errno.EIO, *, after: int = 0) -> None:
        """Fail this kind of operation after `after` more successes, until `repair`."""
        self._faults[kind] = (self.counts[kind] + after, code)

    def repair(self) -> None:
        """Clear all injected errors."""
        self._faults.clear()

    def kill(self) -> None:
        """End the process, keeping cached writes. The current job may have partly run."""
        if self._jobs and self.rng.random() < 0.5:
            work, _ = self._jobs[0]
            self.kill_after = int(self.rng.random() * 6)
            try:
                work()
            except Killed, OSError:
                self.counts["torn"] += 1
        self._end_process()

    def cut_power(self) -> None:
        """End the process, and lose none, all or a random part of the unsynced changes."""
        self.kill()
        drawn = self.rng.random()
        survival = 0.0 if drawn < 0.3 else 1.0 if drawn < 0.4 else drawn
        for _directory, changes in sorted(self._unsynced_names.items()):
            kept = int(self.rng.random() * (len(changes) + 1)) if survival else 0
            for path, inode in changes[:kept]:
                _set_name(self._durable_names, path, inode)
        self._unsynced_names.clear()
        self.files = dict(self._durable_names)
        for _path, inode in sorted(self.files.items()):
            inode.lose_power(survival, self.rng)

    def _end_process(self) -> None:
        self.generation += 1
        self.kill_after = NEVER
        self._jobs.clear()
        self._locks.clear()

    def begin_operation(self, kind: str, generation: int) -> None:
        """Count an operation, and raise any error or crash that is injected into it."""
        if generation != self.generation:
            raise Killed
        self.kill_after -= 1
        if self.kill_after < 0:
            raise Killed
        after, code = self._faults.get(kind, (NEVER, 0))
        self.counts[kind] += 1
        if self.counts[kind] > after:
            raise OSError(code, os.strerror(code))

    # Background work

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        self._jobs.append((work, done))
        if self.timers is not None:
            generation = self.generation
            seconds = self.seconds() + self.throttle_seconds
            self.timers.call_later(seconds, lambda: self._run(generation))

    def _run(self, generation: int) -> None:
        if generation != self.generation:
            return
        if self.is_hung and self.timers is not None:
            self.timers.call_later(HUNG_POLL_SECONDS, lambda: self._run(generation))
        else:
            self.run_one()

    def run_one(self) -> bool:
        """Run the oldest job and its callback. Return False if there is none."""
        if not self._jobs:
            return False
        work, done = self._jobs.popleft()
        try:
            work()
        except OSError as error:
            done(error)
        else:
            done(None)
        return True

    def drain(self) -> None:
        while self.run_one():
            continue

    def close(self) -> None:
        self.drain()

    # Directories

    def make_directory(self, path: str) -> None:
        """Do nothing, since directories are only path prefixes."""

    def list(self, path: str) -> list[str]:
        prefix = path + "/"
        return sorted(
            name[len(prefix) :]
            for name in self.files
            if name.startswith(prefix) and "/" not in name[len(prefix) :]
        )

    def create(self, path: str, size: int) -> SimulatedFile:
        self.begin_operation("create", self.generation)
        inode = Inode(size)
        self._update_name(path, inode)
        return SimulatedFile(self, inode)

    def open(self, path: str, *, writable: bool) -> SimulatedFile:
        if path not in self.files:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return SimulatedFile(self, self.files[path])

    def rename(self, old: str, new: str) -> None:
        self.begin_operation("rename", self.generation)
        inode = self.files[old]
        # Power loss between the two steps leaves both names, which is harsher than a journaling
        # file system.
        self._update_name(new, inode)
        _set_name(self.files, old, None)
        self._unsynced_names[posixpath.dirname(new)].append((old, None))

    def remove(self, path: str) -> None:
        self.begin_operation("remove", self.generation)
        self._update_name(path, None)

    def sync_directory(self, path: str) -> None:
        self.begin_operation("sync_directory", self.generation)
        for name, inode in self._unsynced_names.pop(path, []):
            _set_name(self._durable_names, name, inode)

    def lock(self, path: str) -> Callable[[], None]:
        if path in self._locks:
            raise DataDirectoryError(
                f"{posixpath.dirname(path)}: in use by pid 1; stop that process"
            )
        self._locks.add(path)
        generation = self.generation
        return lambda: self._locks.discard(path) if generation == self.generation else None

    def _update_name(self, path: str, inode: Inode | None) -> None:
        _set_name(self.files, path, inode)
        self._unsynced_names.setdefault(posixpath.dirname(path), []).append((path, inode))


def _set_name(names: dict[str, Inode], path: str, inode: Inode | None) -> None:
    if inode is None:
        names.pop(path, None)
    else:
        names[path] = inode


def new_disk(seed: int, name: str, plan: FaultPlan) -> SimulatedDisk:
    """Return an empty disk with the plan's sync latency."""
    rng = RandomSource(seed, f"disk/{name}")
    disk = SimulatedDisk(rng)
    stall = 20.0
    disk.seconds = lambda: (
        plan.sync_seconds * (stall if rng.happens(plan.sync_stalls) else rng.random())
    )
    return disk
