"""Close each connection once: with its manager, at exit, or when the program can no longer use it.

A manager, and each object that can start new work through it, refers to the connection's *anchor*. Once
the anchor is gone and the remaining work has ended, the connection closes. No connection passes to
another manager, so managers share neither grants nor credentials.
"""

import atexit
import concurrent.futures.thread  # noqa: F401 - its fork hook takes a lock, so it must run after this module's
import gc
import os
import sys
import threading
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.fork import FORK_GUARD, keeping_interrupts
from raftalloc.client.rpc.loop_thread import STOP_TIMEOUT_S
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.manager.connection import Connection

CHECK_INTERVAL_S_MIN: Final = 0.01
CHECK_INTERVAL_S_MAX: Final = 1.0
"""The interval doubles, so a connection outlasts its work by no more than that work took."""
COLLECTION_STEP: Final = 32
"""How many more connections to clusters may open before the garbage collector looks for dropped managers."""
UNCOLLECTED_MAX: Final = 128
"""How many may close by themselves between collections. A failed call keeps its socket until it is collected."""


class Anchor:
    """Keeps a connection open for as long as the program refers to it."""

    def __init__(self, connection: Connection, close_manager: Callable[[], None]) -> None:
        """Call the bound method `close_manager` at exit, if its manager still exists."""
        self.lifetime = Lifetime(connection, self, close_manager)

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_exiting():
            self.lifetime.on_anchor_dropped(self)


class Lifetime:
    """Decides when one connection closes."""

    def __init__(
        self, connection: Connection, anchor: Anchor, close_manager: Callable[[], None]
    ) -> None:
        self.connection = connection
        self._anchor = weakref.ref(anchor)
        self._close_manager = weakref.WeakMethod(close_manager)
        self._lock = threading.RLock()
        self._is_open = True
        self._closer: threading.Thread | None = None
        atexit.register(self._close_at_exit)
        _OPEN.add(self)

    @property
    def is_anchored(self) -> bool:
        return self._anchor() is not None

    def end(self) -> bool:
        """Stop managing the connection, and return whether the caller must close it."""
        if self.connection.thread.is_inherited:
            return False
        with self._lock:
            if not self._is_open:
                return False
            self._is_open = False
        self._forget()
        return True

    def on_anchor_dropped(self, anchor: Anchor) -> None:
        """Start checking the connection. This takes no lock, since a finalizer can interrupt any code."""
        # The collector has cleared the first reference, but another finalizer may still use the manager.
        self._anchor = weakref.ref(anchor)
        thread = self.connection.thread
        if self._is_open and not thread.is_inherited:
            with suppress(RuntimeError):  # The loop has just closed.
                thread.loop.call_soon_threadsafe(self._check, CHECK_INTERVAL_S_MIN)

    def close_if_unused(self) -> None:
        """Close an unused connection, and wait for that."""
        thread = self.connection.thread
        if self.is_anchored or thread.is_current:
            return

        async def check() -> None:
            self._start_closing_if_unused()

        with suppress(InvalidRequest):  # The thread has stopped.
            thread.block_on(check())
        self._wait_for_closer()

    def _check(self, interval: float) -> None:
        self._start_closing_if_unused()
        if self._is_open:
            longer = min(2 * interval, CHECK_INTERVAL_S_MAX)
            self.connection.thread.loop.call_later(interval, self._check, longer)

    def _start_closing_if_unused(self) -> None:
        """Run this on the connection's thread. That cannot wait for its own end, so another one closes."""
        with self._lock:
            if not self._is_open or self.is_anchored or not self.connection.wind_down():
                return
            closer = threading.Thread(target=self._close, name="raftalloc-closer", daemon=True)
            with suppress(RuntimeError):  # No thread can start, as while the interpreter exits.
                closer.start()
                self._closer = closer
                self._is_open = False

    def _close(self) -> None:
        try:
            self.connection.close_dropped()
        finally:
            if self.connection.cluster:
                _OPEN.uncollected += 1
            FORK_GUARD.expect_exit(threading.get_native_id())
            self._forget()

    def _close_at_exit(self) -> None:
        if close_manager := self._close_manager():
            close_manager()
        elif self.end():
            self.connection.close()
        elif not self.connection.thread.is_inherited:
            self._wait_for_closer()

    def _wait_for_closer(self) -> None:
        if self._closer is not None:
            self._closer.join(STOP_TIMEOUT_S)

    def _forget(self) -> None:
        atexit.unregister(self._close_at_exit)
        _OPEN.discard(self)


class _OpenConnections:
    """This process's connections.

    A reference cycle, as through a traceback, hides that a manager was dropped. The garbage collector
    knows nothing of descriptors, so this class runs it when they accumulate.
    """

    def __init__(self) -> None:
        self._lifetimes: set[Lifetime] = set()
        self.uncollected = 0
        self._fewest = 0
        """The lowest number of connections to clusters since the last collection."""
        os.register_at_fork(
            before=keeping_interrupts(self._prepare_for_fork), after_in_child=self._disown
        )

    def add(self, lifetime: Lifetime) -> None:
        self._lifetimes.add(lifetime)

    def discard(self, lifetime: Lifetime) -> None:
        self._lifetimes.discard(lifetime)

    def collect_if_growing(self) -> None:
        count = len(self._of_clusters())
        self._fewest = min(self._fewest, count)
        has_grown = count >= self._fewest + max(COLLECTION_STEP, self._fewest // 2)
        if has_grown or self.uncollected >= UNCOLLECTED_MAX:
            self.uncollected = 0
            self._fewest = count
            gc.collect()

    def _prepare_for_fork(self) -> None:
        """Close unused connections and idle channels. A child can use gRPC only if none is open."""
        for lifetime in self._lifetimes.copy():
            lifetime.close_if_unused()
            lifetime.connection.prepare_for_fork()

    def _disown(self) -> None:
        while self._lifetimes:
            self._lifetimes.pop().connection.disown()

    def _of_clusters(self) -> list[Lifetime]:
        return [each for each in self._lifetimes.copy() if each.connection.cluster]


_OPEN: Final = _OpenConnections()


def collect_dropped_managers() -> None:
    """Run the garbage collector if connections accumulate. Call this before opening one."""
    _OPEN.collect_if_growing()
