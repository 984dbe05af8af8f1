"""POSIX implementations of the `ports` protocols: time, randomness, disk, TCP and processes."""

import asyncio
import contextlib
import errno
import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.ports import UNSYNCED_BYTES_MAX, TcpState
from raftalloc.security.names import is_ip_address

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.runtime.ports import StreamHandler

    _Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


READ_BUFFER_BYTES: Final = 256 << 10
WRITE_BUFFER_BYTES: Final = 256 << 10
"""Per-connection high-water mark. Above it, the caller must queue further writes."""
TCP_USER_TIMEOUT_MS: Final = 10_000
LISTEN_BACKLOG: Final = 512
ACCEPT_BATCH_MAX: Final = 32
OPEN_RETRIES: Final = 1_000
_OPEN_RETRY_SECONDS: Final = 0.01
ACCEPT_PAUSE_SECONDS: Final = 0.2
NEXT_ADDRESS_SECONDS: Final = 1.5
"""Time to wait for one address of a host that has further ones."""
_BIND_PROBLEMS: Final[dict[int | None, str]] = {
    errno.EADDRINUSE: "is in use; check whether this replica is already running, or choose another port",
    errno.EACCES: "needs privileges; choose a port above 1023",
    errno.EADDRNOTAVAIL: "is not an address of this machine; correct it, or set a listen address",
    errno.EAFNOSUPPORT: "needs IPv6, which this machine lacks; use an IPv4 address",
}
_LINGER_RESET: Final = struct.pack("ii", 1, 0)
_TCP_INFO: Final = struct.Struct("=24xI112xI4xI")
"""The fields `unacked`, `segs_in` and `min_rtt` of Linux's `struct tcp_info`."""
FRAME_BYTES_MAX: Final = (1 << 32) - 1
CHILD_STOP_SECONDS: Final = 10.0
"""Short enough that a stuck worker does not make the daemon miss its shutdown deadline."""
_FRAME_HEADER: Final = struct.Struct(">I")
_ZERO_FILL_BYTES: Final = 1 << 20
_CHILD_BUFFER_BYTES: Final = 1 << 20
_PACKAGE_ROOT: Final = str(Path(__file__).resolve().parents[2])
_running_children: Final[dict[int, subprocess.Popen[Any]]] = {}


class SystemClock:
    """System clocks and timers of the running event loop."""

    monotonic = staticmethod(time.monotonic)  # noqa: TID251 - this implements the clock port

    def wall_ms(self) -> int:
        """Return milliseconds since the Unix epoch."""
        return time.time_ns() // 1_000_000

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> asyncio.Handle:
        return asyncio.get_running_loop().call_later(seconds, callback)

    def call_soon(self, callback: Callable[[], None]) -> asyncio.Handle:
        return asyncio.get_running_loop().call_soon(callback)


class SystemRng:
    """Random numbers from `os.urandom`."""

    def __init__(self) -> None:
        self._prefetched: list[int] = []

    def random(self) -> float:
        """Return a float in [0, 1). Values are prefetched: a leader needs one per message."""
        if not self._prefetched:
            self._prefetched = list(struct.unpack("256Q", os.urandom(2048)))
        return (self._prefetched.pop() >> 11) / (1 << 53)

    def token(self, bytes_count: int) -> bytes:
        """Return cryptographically secure random bytes."""
        return os.urandom(bytes_count)


class SystemDisk:
    """The local filesystem. Writes are durable when they return."""

    def read(self, path: str) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""
        try:
            return Path(path).read_bytes()
        except FileNotFoundError:
            return None

    def write(self, path: str, content: bytes) -> None:
        """Replace a file atomically, syncing both the file and its directory."""
        temp_path = Path(path + ".tmp")
        with temp_path.open("wb") as file:
            for start in range(0, len(content), UNSYNCED_BYTES_MAX):
                if start:
                    sync_data(file.fileno())
                file.write(memoryview(content)[start : start + UNSYNCED_BYTES_MAX])
                file.flush()
            sync_file(file.fileno())
        temp_path.replace(path)
        sync_directory(str(Path(path).parent))

    def list(self, path: str) -> list[str]:
        """Return the sorted entry names, or an empty list if the directory does not exist."""
        try:
            return sorted(os.listdir(path))
        except FileNotFoundError:
            return []

    def make_directory(self, path: str) -> None:
        """Create a directory and any missing parents, for this user alone."""
        directory = Path(path)
        if not directory.parent.exists():
            self.make_directory(str(directory.parent))
        directory.mkdir(mode=0o700, exist_ok=True)

    def has_free_space(self, path: str, size: int) -> bool:
        """Check for `size` free bytes by allocating them temporarily.

        Reported free space does not account for disk quotas and reserved blocks.
        """
        with tempfile.TemporaryFile(dir=path) as file:
            try:
                preallocate(file.fileno(), size)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    return False
                raise
        return True

    def remove_tree(self, path: str) -> None:
        """Remove a file or directory tree if it exists."""
        try:
            shutil.rmtree(path)
        except FileNotFoundError:
            return
        except NotADirectoryError:
            Path(path).unlink()

    def lock(self, path: str) -> Callable[[], None]:
        """Lock `path` exclusively and return a function that unlocks it.

        The kernel also releases the lock if the process dies.
        """
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.read(descriptor, 32).decode("ascii", "replace").strip() or "unknown"
            os.close(descriptor)
            raise DataDirectoryError(
                f"{Path(path).parent}: in use by pid {holder}; stop that process, or share one "
                "allocator between processes: run `raftalloc up --detach --register`, and pass its "
                "local/group.toml as config_path or set RAFTALLOC_ENDPOINTS to its addresses"
            ) from error
        try:
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, str(os.getpid()).encode(), 0)
        except OSError:
            os.close(descriptor)
            raise

        def unlock() -> None:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # A forked child may share the descriptor.
            os.close(descriptor)

        return unlock


def open_with_retry(path: str, flags: int, mode: int = 0) -> int:
    """Call `os.open`, blocking for up to ten seconds if file descriptors are exhausted.

    Use this for essential files, so that a burst of connections is not treated as a disk failure.
    """
    for _ in range(OPEN_RETRIES):
        try:
            return os.open(path, flags | os.O_CLOEXEC, mode)
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
        time.sleep(_OPEN_RETRY_SECONDS)
    return os.open(path, flags | os.O_CLOEXEC, mode)


def is_same_file(path: str, opened: os.stat_result) -> bool:
    """Return whether `path` still names an open file, which has not been deleted, moved or replaced."""
    try:
        return os.path.samestat(os.stat(path), opened)
    except OSError as error:
        # Other errors, such as a change of permissions, do not show that the file is gone.
        return error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)


def sync_file(descriptor: int) -> None:
    """Make a file's data and metadata durable."""
    # On macOS, fsync leaves the data in the drive's cache.
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Network filesystems lack it. After an I/O error, fsync could falsely report success.
            if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's data durable, skipping its timestamps where the system allows."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def preallocate(descriptor: int, size: int) -> None:
    """Extend an empty file to `size` zero bytes, raising `OSError` if the disk has no room."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size)
        return
    zeros = memoryview(bytes(_ZERO_FILL_BYTES))
    offset = 0
    while offset < size:
        offset += os.pwrite(descriptor, zeros[: size - offset], offset)


def sync_directory(path: str) -> None:
    """Make file creations, renames and deletions in a directory durable."""
    descriptor = open_with_retry(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


class SystemStream(asyncio.BufferedProtocol):
    """A `ports.Stream` backed by an asyncio TCP transport."""

    def __init__(self, owner: StreamHandler, buffer: memoryview) -> None:
        self._owner = owner
        self._buffer = buffer
        self._transport: asyncio.Transport | None = None
        self.is_full = False

    @property
    def is_self_connected(self) -> bool:
        assert self._transport is not None
        get_info = self._transport.get_extra_info
        return bool(get_info("sockname") == get_info("peername"))

    def read_tcp_state(self) -> TcpState | None:
        assert self._transport is not None
        if sys.platform != "linux" or self._transport.is_closing():
            return None
        connection = self._transport.get_extra_info("socket")
        try:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            unacknowledged, segments, min_rtt_us = _TCP_INFO.unpack(info)
        except OSError, struct.error:  # an old or emulated kernel
            return None
        # An emulated kernel may leave the counter at zero.
        return TcpState(segments, unacknowledged > 0, min_rtt_us / 1e6) if segments else None

    def write(self, data: bytes) -> None:
        assert self._transport is not None
        if not self._transport.is_closing():  # uvloop would raise.
            self._transport.write(data)

    def abort(self) -> None:
        assert self._transport is not None
        self._transport.abort()

    # asyncio protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Disable Nagle's algorithm and set a timeout for unacknowledged data."""
        # uvloop's transports implement the interface without inheriting from it.
        self._transport = transport = cast("asyncio.Transport", transport)
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        connection = transport.get_extra_info("socket")
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_MS)
        self._owner.on_open(self)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - asyncio's signature
        """Return the shared read buffer. Receivers must consume its data synchronously."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._owner.on_data(self._buffer[:nbytes])

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        self._owner.on_drain()

    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.on_close("closed by peer" if exc is None else str(exc))


class SystemNet:
    """TCP networking on the running event loop."""

    def __init__(self) -> None:
        self._buffer = memoryview(bytearray(READ_BUFFER_BYTES))
        self._resolver = _Resolver()
        self._connect_tasks: set[asyncio.Task[None]] = set()

    def listen(
        self,
        host: str,
        port: int,
        admit: Callable[[str], StreamHandler | None],
        on_error: Callable[[OSError], None],
    ) -> Callable[[], None]:
        return _Listener(host, port, admit, on_error, self._buffer).close

    def connect(self, host: str, port: int, handler: StreamHandler) -> Callable[[], None]:
        loop = asyncio.get_running_loop()

        async def dial() -> None:
            try:
                await self._open(host, port, handler)
            except OSError as error:
                handler.on_close(str(error))

        task = loop.create_task(dial())
        self._connect_tasks.add(task)
        task.add_done_callback(self._connect_tasks.discard)

        def cancel() -> None:
            task.cancel()

        return cancel

    def can_bind(self, host: str, port: int) -> bool:
        return not explain_bind_failure(host, port)

    async def _open(self, host: str, port: int, handler: StreamHandler) -> None:
        """Connect to the first of the host's current addresses that accepts. Raises `OSError`."""
        loop = asyncio.get_running_loop()
        *others, last = [host] if is_ip_address(host) else await self._resolver.resolve(host)
        connect = partial(loop.create_connection, lambda: SystemStream(handler, self._buffer))
        for address in others:
            with contextlib.suppress(OSError):  # Includes TimeoutError.
                async with asyncio.timeout(NEXT_ADDRESS_SECONDS):
                    await connect(address, port)
                return
        await connect(last, port)


class _Resolver:
    """Resolves host names off the event loop, without caching.

    A lookup cannot be cancelled, so each host has at most one, on a thread that does not delay exit.
    """

    def __init__(self) -> None:
        self._lookups: dict[str, Future[list[str]]] = {}

    async def resolve(self, host: str) -> list[str]:
        """Return the host's addresses. Raises `OSError`."""
        lookup = self._lookups.get(host)
        if lookup is None or lookup.done():
            lookup = self._lookups[host] = start_thread("dns", partial(_resolve_blocking, host))
        return await asyncio.wrap_future(lookup)


def start_thread[Result](name: str, function: Callable[[], Result]) -> Future[Result]:
    """Call a function that may hang, on a thread that does not delay exit as an executor's would."""
    result: Future[Result] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function())
        except Exception as error:  # noqa: BLE001 - passed to the caller
            result.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return result


class PortProbe:
    """Tries TCP connections. A thread times each, so that a busy event loop cannot make it fail."""

    def __init__(self) -> None:
        self._resolver = _Resolver()

    async def accepts_connections(self, host: str, port: int, seconds: float) -> bool:
        """Try all of the host's addresses. Raises `OSError` if the lookup fails or is late."""
        async with asyncio.timeout(seconds):
            addresses = [host] if is_ip_address(host) else await self._resolver.resolve(host)
        attempts = [
            start_thread("probe", partial(_can_connect, address, port, seconds))
            for address in addresses
        ]
        return any(await asyncio.gather(*map(asyncio.wrap_future, attempts)))


def _can_connect(address: str, port: int, seconds: float) -> bool:
    try:
        socket.create_connection((address, port), seconds).close()
    except OSError:
        return False
    return True


def _resolve_blocking(host: str) -> list[str]:
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(address[0]) for *_, address in found))


def _bind(host: str, port: int) -> socket.socket:
    """Listen on the first of the host's addresses that this machine has. Raises `OSError`."""
    *others, last = [host] if is_ip_address(host) else _resolve_blocking(host)
    for address in others:
        try:
            return _bind(address, port)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
    return socket.create_server(
        (last, port),
        family=socket.AF_INET6 if ":" in last else socket.AF_INET,
        backlog=LISTEN_BACKLOG,
        dualstack_ipv6=last == "::" and socket.has_dualstack_ipv6(),
    )


def explain_bind_failure(host: str, port: int) -> str:
    """Return why a server cannot listen on the address, with a remedy, or "" if it can.

    Raises `socket.gaierror` if the name service fails, which says nothing about the address.
    """
    try:
        _bind(host, port).close()
    except socket.gaierror as error:
        if error.errno in (socket.EAI_AGAIN, socket.EAI_FAIL):
            raise socket.gaierror(error.errno, error.strerror, host) from None
        return f"cannot be resolved ({error.strerror}); correct the name, or set a listen address"
    except OSError as error:
        if error.errno not in _BIND_PROBLEMS:
            raise
        return _BIND_PROBLEMS[error.errno]
    return ""


class _Listener:
    """A listening socket that survives errors on individual connections."""

    def __init__(
        self,
        host: str,
        port: int,
        admit: Callable[[str], StreamHandler | None],
        on_error: Callable[[OSError], None],
        buffer: memoryview,
    ) -> None:
        """Bind and start accepting. Raises `OSError` if the address is unavailable."""
        self._admit = admit
        self._on_error = on_error
        self._buffer = buffer
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[object]] = set()
        self._resume_timer: asyncio.TimerHandle | None = None
        self._socket = _bind(host, port)
        self._socket.setblocking(False)
        self._start_accepting()

    def close(self) -> None:
        """Stop listening, leaving established connections open. Idempotent."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()
        for task in self._tasks:
            task.cancel()

    def _start_accepting(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._socket, self._accept_batch)

    def _accept_batch(self) -> None:
        """Accept a bounded number of connections, to avoid starving the event loop."""
        for _ in range(ACCEPT_BATCH_MAX):
            try:
                connection, address = self._socket.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                # Probably out of descriptors. The socket stays readable, so back off to avoid a
                # busy loop.
                self._loop.remove_reader(self._socket)
                self._resume_timer = self._loop.call_later(
                    ACCEPT_PAUSE_SECONDS, self._start_accepting
                )
                self._on_error(error)
                return
            owner = self._admit(str(address[0]))
            if owner is None:
                # Close with a reset, so that the kernel keeps no TIME_WAIT state.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
                connection.close()
            else:
                self._serve(connection, owner)

    def _serve(self, connection: socket.socket, owner: StreamHandler) -> None:
        async def attach() -> None:
            connection.setblocking(False)
            await self._loop.connect_accepted_socket(
                lambda: SystemStream(owner, self._buffer), connection
            )

        def on_attached(task: asyncio.Task[object]) -> None:
            self._tasks.discard(task)
            if task.cancelled():
                connection.close()
            elif error := task.exception():
                connection.close()
                owner.on_close(str(error))

        task: asyncio.Task[object] = self._loop.create_task(attach())
        self._tasks.add(task)
        task.add_done_callback(on_attached)


class SystemChild:
    """A child process that exchanges frames, each prefixed by a 4-byte big-endian length."""

    def __init__(self, process: subprocess.Popen[Any], stdin: _Streams, stdout: _Streams) -> None:
        self._process = process
        _, self._input = stdin
        self._output, self._output_socket = stdout
        _running_children[process.pid] = process
        self._exit = start_thread("reaper", process.wait)
        self._exit.add_done_callback(lambda _: _running_children.pop(process.pid, None))

    @classmethod
    async def start(cls, launch: Callable[..., subprocess.Popen[Any]]) -> SystemChild:
        """Call `launch` with sockets as `stdin` and `stdout`.

        They are not pipes, which uvloop closes twice: another thread may have reused the descriptor.
        """
        with contextlib.ExitStack() as child_ends, contextlib.ExitStack() as on_failure:
            streams = []
            sockets = {}
            for name in ("stdin", "stdout"):
                ours, theirs = socket.socketpair()
                sockets[name] = child_ends.enter_context(theirs)
                for each in (ours, theirs):
                    each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _CHILD_BUFFER_BYTES)
                streams.append(
                    await asyncio.open_unix_connection(sock=ours, limit=_CHILD_BUFFER_BYTES)
                )
                on_failure.callback(streams[-1][1].close)
            process = launch(**sockets)
            on_failure.pop_all()
        return cls(process, *streams)

    async def send(self, frame: bytes) -> None:
        """Send a frame, waiting while the buffer is full. Raises `EOFError` if the child exited."""
        assert len(frame) <= FRAME_BYTES_MAX
        try:
            if self._input.is_closing():
                raise BrokenPipeError
            self._input.write(_FRAME_HEADER.pack(len(frame)) + frame)
            await self._input.drain()
        except ConnectionError as error:
            raise EOFError(f"process {self.pid} exited") from error

    async def receive(self) -> bytes:
        """Return the next frame. Raises `EOFError` if the child exited."""
        try:
            header = await self._output.readexactly(_FRAME_HEADER.size)
            return await self._output.readexactly(_FRAME_HEADER.unpack(header)[0])
        except asyncio.IncompleteReadError as error:
            raise EOFError(f"process {self.pid} exited") from error

    async def stop(self) -> None:
        """Close the child's stdin and wait for it to exit, killing it after a timeout."""
        self._input.close()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(self._exit), CHILD_STOP_SECONDS)
        await self.kill()

    async def kill(self) -> None:
        """Send SIGKILL and wait for the child to exit."""
        self._process.kill()
        for each in (self._input, self._output_socket):
            each.close()
        await asyncio.wrap_future(self._exit)
        with contextlib.suppress(ConnectionError):
            await asyncio.shield(self._input.wait_closed())

    @property
    def pid(self) -> int:
        return self._process.pid


def kill_children() -> None:
    """Send SIGKILL to every running `SystemChild`. Thread-safe."""
    for process in list(_running_children.values()):
        process.kill()


class SystemSpawn:
    """Process launcher that starts fresh interpreters instead of forking this one."""

    async def start_child(self, module: str, arguments: Sequence[str]) -> SystemChild:
        """Run `python -m module` with this package first on its path and stderr inherited."""
        # uvloop's subprocess support forks, which is slow and unsafe beside gRPC's threads.
        command = [sys.executable, "-m", module, *arguments]
        return await SystemChild.start(partial(subprocess.Popen, command, cwd=_PACKAGE_ROOT))


def read_frame(descriptor: int) -> bytes | None:
    """Block for the next frame from the parent's `SystemChild`, or return None at EOF."""
    header = _read_exactly(descriptor, _FRAME_HEADER.size)
    if header is None:
        return None
    return _read_exactly(descriptor, _FRAME_HEADER.unpack(header)[0])


def write_frame(descriptor: int, frame: bytes) -> None:
    """Write a frame to the parent, blocking until it is complete."""
    rest = memoryview(_FRAME_HEADER.pack(len(frame)) + frame)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def _read_exactly(descriptor: int, count: int) -> bytes | None:
    parts: list[bytes] = []
    while count:
        part = os.read(descriptor, min(count, _CHILD_BUFFER_BYTES))
        if not part:
            return None
        parts.append(part)
        count -= len(part)
    return b"".join(parts)


def _is_cpu_confined() -> bool:
    """Return whether an affinity mask or a container's quota keeps this process from using every core."""
    if hasattr(os, "sched_getaffinity") and len(os.sched_getaffinity(0)) < (os.cpu_count() or 1):
        return True
    try:
        with open("/sys/fs/cgroup/cpu.max", encoding="ascii") as file:
            return not file.read().startswith("max")
    except OSError:
        return False


class CpuPressure:
    """Tells whether work of normal priority leaves less than half of a core idle."""

    TICKS_MIN = 20 * (os.cpu_count() or 1)
    """The shortest sample, about 0.2 s. Until it has passed, the previous answer stands."""

    def __init__(self, path: str = "/proc/stat", cores: int = 0) -> None:
        """`cores` defaults to the host's. A confined process counts one, since idle cores may not be its own."""
        self._path = path
        self._cores = cores or (1 if _is_cpu_confined() else os.cpu_count() or 1)
        self._busy_ticks = self._total_ticks = 0
        self._is_busy = False

    def is_busy(self) -> bool:
        """Judge by the time since the previous sample. Without /proc, return False."""
        try:
            with open(self._path, encoding="ascii") as file:
                user, nice, system, idle, iowait, *others = map(int, file.readline().split()[1:9])
        except OSError, ValueError:
            return False
        busy = user + system + sum(others)
        total = busy + nice + idle + iowait
        if total - self._total_ticks >= self.TICKS_MIN:
            busy_share = (busy - self._busy_ticks) / (total - self._total_ticks)
            self._is_busy = self._cores * (1 - busy_share) < 0.5
            self._busy_ticks = busy
            self._total_ticks = total
        return self._is_busy
