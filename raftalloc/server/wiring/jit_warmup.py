"""Load the fast-path kernel in the background, and compile it once a load would use it.

Loading takes about 0.5 s and 30 MB from numba's disk cache. Compiling takes minutes of CPU time and
hundreds of MB, so a separate process does it, once for all replicas of an installation. Until then,
or without numba, the slow path makes identical decisions.
"""

import fcntl
import gc
import os
import stat
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.core.fastpath import kernel
from raftalloc.runtime.memory import evict_library_pages
from raftalloc.service.fsm.kernel_cache import NotCompiled, load_cached
from raftalloc.service.fsm.kernel_work import count_kernel_work
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import AppliedEntry

logger = get_logger(__name__)

WAIT_SECONDS: Final = 5.0
"""Long enough to load from the cache."""
COMPILE_AFTER_COMMANDS: Final = 1_000
"""The number of batched commands that shows a use for the kernel."""
EMBEDDED_DELAY_SECONDS: Final = 60.0
"""A shorter program would end the compiler before it has cached anything."""
_POLL_SECONDS: Final = 0.01
_NOT_COMPILED: Final = "batches use the slow path until a load needs the fast path compiled"


class KernelLoader:
    """Loads one kernel in a thread, which holds the GIL for about 20 ms at a time."""

    def __init__(
        self,
        load: Callable[..., bool] = lambda **options: kernel.KERNEL.load(**options),
        compiler: Sequence[str] = ("-m", "raftalloc.server.worker.compiler"),
        source: str = kernel.__file__,
    ) -> None:
        """`compiler` has the arguments of the Python process that fills the cache of `source`."""
        self._load = load
        self._compiler = compiler
        self._source = source
        self._thread: threading.Thread | None = None
        self._owns_process = False
        self._cache_directory = ""
        self._is_settled = False
        self._commands = 0

    def mark_daemon(self) -> None:
        """Declare that this process is a daemon, which may preload and compile without delay."""
        self._owns_process = True

    def preload(self) -> None:
        """In a daemon, load the kernel now if it is cached.

        Skip this while clients depend on the replica: the load can stall a busy leader for a second.
        """
        if not self._owns_process:
            return
        if _may_be_cached(Path(self._source)):
            self._run(self._load_cached)
        else:
            logger.info(_NOT_COMPILED)

    def observe(self, applied: AppliedEntry) -> None:
        """Count an entry's batched commands, and get the kernel once there have been enough."""
        if self._is_settled or self._commands >= COMPILE_AFTER_COMMANDS:
            return
        self._commands += count_kernel_work(applied.commands)
        if self._commands >= COMPILE_AFTER_COMMANDS:
            self._run(self._load_or_compile)

    async def wait(self, clock: Clock, seconds: float = WAIT_SECONDS) -> None:
        """Wait for a load that is under way.

        Call this before catching up on batches: the slow path takes about ten times as long and
        also delays the loader.
        """
        deadline = clock.monotonic() + seconds
        while self._thread is not None and self._thread.is_alive() and clock.monotonic() < deadline:
            await clock.sleep(_POLL_SECONDS)

    def _run(self, step: Callable[[], None]) -> None:
        previous = self._thread

        def run() -> None:
            if previous is not None:
                previous.join()
            if self._is_settled:
                return
            try:
                step()
            except NotCompiled:
                logger.info(_NOT_COMPILED)
            except Exception:
                logger.exception("the fast path cannot be loaded; batches use the slow path")
            if self._owns_process:
                gc.freeze()  # Compiler objects are permanent and would dominate garbage collection.
                evict_library_pages("llvmlite")  # The compiler's 100 MB are no longer needed.

        self._thread = threading.Thread(target=run, name="kernel", daemon=True)
        self._thread.start()

    def _load_cached(self) -> None:
        """Raise `NotCompiled` on a miss, or another exception if no cache can be used."""
        try:
            is_loaded = load_cached(self._cache_directory, self._load)
        except NotCompiled:
            raise
        except Exception as error:  # A read-only, full or damaged cache raises many types.
            if self._cache_directory:
                raise
            logger.info("caching the fast path in a temporary directory", error=str(error))
            self._cache_directory = _private_cache_directory()
            is_loaded = load_cached(self._cache_directory, self._load)
        self._settle(is_loaded=is_loaded)

    def _load_or_compile(self) -> None:
        try:
            if not self._owns_process:
                with suppress(NotCompiled):
                    if _may_be_cached(Path(self._source)):
                        self._load_cached()
                        return
                time.sleep(EMBEDDED_DELAY_SECONDS)
            with _locked(self._source):
                with suppress(NotCompiled):
                    self._load_cached()  # Another process may have compiled it.
                    return
                self._compile()
            self._load_cached()
        except _CompilerFailed, NotCompiled:  # Only the lack of a cache justifies compiling here.
            raise
        except Exception as error:  # noqa: BLE001 - see `_load_cached`
            logger.warning(
                "compiling the fast path in this process, without a cache; "
                "set NUMBA_CACHE_DIR to an empty, writable directory to speed up later starts",
                error=repr(error),
            )
            self._settle(is_loaded=self._load(cache=False))

    def _compile(self) -> None:
        logger.info("compiling the fast path in a low-priority process")
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        if self._cache_directory:
            environment["NUMBA_CACHE_DIR"] = self._cache_directory
        command = [sys.executable, "-P", *self._compiler]
        try:
            with subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=environment
            ) as process:
                exit_code = process.wait()
        except OSError as error:
            raise _CompilerFailed(f"the compiler did not start: {error}") from error
        if exit_code:
            raise _CompilerFailed(f"the compiler exited with code {exit_code}")

    def _settle(self, *, is_loaded: bool) -> None:
        self._is_settled = True
        if is_loaded:
            logger.info("compiled fast path is enabled")
        else:
            logger.info("numba is not installed; batches use the slow path")


KERNEL_LOADER: Final = KernelLoader()


class _CompilerFailed(Exception):
    pass


@contextmanager
def _locked(path: str) -> Iterator[None]:
    """Lock a file of the installation. That needs no write access, and ends with the process."""
    with open(path, "rb") as file:
        with suppress(OSError):  # Without locks, as on NFS, each replica compiles.
            fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            with suppress(OSError):  # A forked child would keep the lock after the close.
                fcntl.flock(file, fcntl.LOCK_UN)


def _may_be_cached(source: Path) -> bool:
    """Look for numba's index files without importing it, which costs a second and 100 MB.

    A wrong answer is harmless: a load tries the cache again before it compiles.
    """
    index = f"{source.stem}.*.nbi"
    chosen = os.environ.get("NUMBA_CACHE_DIR")
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "numba")
    with suppress(OSError):
        if not chosen and any((source.parent / "__pycache__").glob(index)):
            return True
        roots = Path(chosen or user_cache), _private_cache_path()
        return any(any(root.glob(f"{source.parent.name}_*/{index}")) for root in roots)
    return True


def _private_cache_path() -> Path:
    return Path(tempfile.gettempdir(), f"raftalloc-kernel-{os.geteuid()}")


def _private_cache_directory() -> str:
    """Return a directory that only this user can write. The cache holds code that will run."""
    path = _private_cache_path()
    path.mkdir(mode=0o700, exist_ok=True)
    status = path.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o022:
        raise PermissionError(f"{path} is not a private directory")
    return str(path)
