"""The log of long waits, for grants and for permits, with the causes that only this process knows."""

import logging
import os
import sys
import textwrap
import threading
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final
from weakref import ref

from raftalloc.client.rpc.timers import loop_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

REPORT_DELAY_S: Final = 5.0
REPORTS_PER_MINUTE: Final = 5
"""Bounds the log lines of a client that has thousands of waits."""
BLOCKED_LOOP: Final = (
    "this wait blocks an event loop, so its other tasks cannot run or release anything"
)
_ANYIO_THREAD: Final = "AnyIO worker thread"
_ANYIO_THREADS: Final = 40
_CALLER: Final[ContextVar[threading.Thread | None]] = ContextVar(
    "raftalloc_waiting_thread", default=None
)
_waiting_threads: Final[set[threading.Thread]] = set()

_log = logging.getLogger("raftalloc.client.handles.long_waits")  # Programs filter by this name.


class ReportLimit:
    """Limits the reports of one client. Use it on the client's loop."""

    def __init__(self) -> None:
        self._reported_at: defaultdict[bool, deque[float]] = defaultdict(
            lambda: deque(maxlen=REPORTS_PER_MINUTE)
        )

    def admit(self, *, may_hang: bool) -> bool:
        """Return whether to report a wait. Ordinary waits cannot crowd out the report of a hang."""
        times = self._reported_at[may_hang]
        is_limited = len(times) == REPORTS_PER_MINUTE and loop_time() - times[0] < 60
        if is_limited or not _log.isEnabledFor(logging.WARNING):
            return False
        times.append(loop_time())
        return True


def log_wait(heading: str, causes: Iterable[str]) -> None:
    """Log a heading with a line for each cause, or as one line if the program has set up logging."""
    causes = list(filter(None, causes))
    if _log.hasHandlers():
        _log.warning("%s: %s", heading, "; ".join(causes))
        return
    lines = [f"raftalloc: {heading}", *(f"  {cause}" for cause in causes)]
    with suppress(AttributeError, OSError, ValueError):  # There is no terminal.
        wrapper = textwrap.TextWrapper(
            os.get_terminal_size(sys.stderr.fileno()).columns,
            subsequent_indent="    ",
            break_long_words=False,
            break_on_hyphens=False,
        )
        lines = list(map(wrapper.fill, lines))
    _log.warning("%s", "\n".join(lines))


@contextmanager
def waiting_thread() -> Iterator[None]:
    """Count the current thread as waiting, for the reports that start in the block's context."""
    thread = threading.current_thread()
    token = _CALLER.set(thread)
    _waiting_threads.add(thread)
    try:
        yield
    finally:
        _waiting_threads.discard(thread)
        _CALLER.reset(token)


def describe_full_pool(*, has_local_holder: bool) -> str:
    """Return a warning if the caller and all other threads of its pool are waiting, or else "".

    A pool that is not known to be an event loop's, such as uvloop's, counts only with `has_local_holder`.
    """
    caller = _CALLER.get()
    if caller is None:
        return ""
    prefix = caller.name.rstrip("0123456789")
    if prefix == _ANYIO_THREAD:
        count = sum(thread.name == prefix for thread in _waiting_threads.copy())
        is_full = count >= _ANYIO_THREADS
    elif (executor := _find_executor(caller)) and (prefix == "asyncio_" or has_local_holder):
        count = len(_waiting_threads.intersection(executor._threads))
        is_full = count >= executor._max_workers
    else:
        return ""
    if not is_full:
        return ""
    return (
        f"waits fill a thread pool ({count} named {prefix}*), so a holder that needs it, as for "
        "asyncio.to_thread, cannot finish: make the tools that wait `async def`, and await the request"
    )


def _find_executor(thread: threading.Thread) -> ThreadPoolExecutor | None:
    """Return a worker's pool. There is no public way, but a worker's arguments refer to it."""
    for argument in getattr(thread, "_args", ()):
        if isinstance(argument, ref) and isinstance(executor := argument(), ThreadPoolExecutor):
            return executor
    return None
