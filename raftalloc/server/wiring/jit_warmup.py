"""Loads the compiled loop that decides batches, beside whatever a replica does first.

It takes half a second and some 30 MB where numba has it in its cache on the disk, as `scripts/install` leaves it, and
up to a minute where it is compiled first. Until then, and where numba is not installed
(`pip install raftalloc[fast]`), all is decided by the general path: more slowly, and the same.
"""

from __future__ import annotations

import gc
import threading
from typing import TYPE_CHECKING, Final

from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.memory import let_go
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.ports import Clock

logger = get_logger(__name__)

WAIT_SECONDS: Final = 5.0
"""It is there by then, unless it has to be compiled."""
_POLL_SECONDS: Final = 0.01


class Loading:
    """That of this process."""

    def __init__(self) -> None:
        """Nobody has asked for it."""
        self._thread: threading.Thread | None = None

    def begin(self) -> None:
        """In a thread, which holds the interpreter for some 20 ms at a time."""
        self._thread = threading.Thread(target=_load, name="kernel", daemon=True)
        self._thread.start()

    async def wait(self, clock: Clock) -> None:
        """Until it is done, for WAIT_SECONDS at most.

        For a replica that has batches to catch up with: before, each would take ten times as long, and hold up the
        loading too.
        """
        until = clock.monotonic() + WAIT_SECONDS
        while self._thread is not None and self._thread.is_alive() and clock.monotonic() < until:
            await clock.sleep(_POLL_SECONDS)


LOADING: Final = Loading()


def _load() -> None:
    if KERNEL.load():
        gc.freeze()  # the compiler's objects stay, and are most of all that the collector would look through
        let_go("llvmlite")  # 100 MB of compiler, which has nothing more to do
        logger.info("batches are decided by compiled code from now on")
    else:
        logger.info("numba is not installed: batches are decided one by one")
