"""Load the compiled fast-path kernel in the background during startup.

Loading takes about 0.5 s and 30 MB from numba's disk cache, which `scripts/install` fills, or up to
a minute if the kernel must be compiled. Until then, or without numba, the slow path makes
identical decisions.
"""

from __future__ import annotations

import gc
import threading
from typing import TYPE_CHECKING, Final

from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.memory import evict_library_pages
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.ports import Clock

logger = get_logger(__name__)

WAIT_SECONDS: Final = 5.0
"""Long enough to load from the cache, but not to compile."""
_POLL_SECONDS: Final = 0.01


class KernelLoader:
    """The process-wide background load of the kernel."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the loader thread, which holds the GIL for about 20 ms at a time."""
        self._thread = threading.Thread(target=_load, name="kernel", daemon=True)
        self._thread.start()

    async def wait(self, clock: Clock) -> None:
        """Wait up to `WAIT_SECONDS` for the kernel.

        Call this before catching up on batches: the slow path takes about ten times as long and
        also delays the loader.
        """
        deadline = clock.monotonic() + WAIT_SECONDS
        while self._thread is not None and self._thread.is_alive() and clock.monotonic() < deadline:
            await clock.sleep(_POLL_SECONDS)


KERNEL_LOADER: Final = KernelLoader()


def _load_with_fallback() -> bool:
    try:
        return KERNEL.load()
    except Exception as error:  # noqa: BLE001 - a read-only, full or damaged cache raises many types
        logger.warning(
            "compiling the fast path without a cache; "
            "set NUMBA_CACHE_DIR to an empty, writable directory to speed up later starts",
            error=str(error),
        )
    return KERNEL.load(cache=False)


def _load() -> None:
    try:
        loaded = _load_with_fallback()
    except Exception:
        logger.exception("the fast path cannot be compiled; batches use the slow path")
        return
    if loaded:
        gc.freeze()  # Compiler objects are permanent and would dominate garbage collection.
        evict_library_pages("llvmlite")  # The compiler's 100 MB are no longer needed.
        logger.info("compiled fast path is enabled")
    else:
        logger.info("numba is not installed; batches use the slow path")
