"""Import genai-prices on a thread, once a cluster asks for list prices. That takes about a second."""

import asyncio
import contextlib
import importlib
import os
import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from types import ModuleType


class Loader:
    """The import of `list_prices`, which all limiters of a process share.

    Attributes:
        source: That module. None until it is loaded, and without the `llm` extra.
        is_done: Whether the import has ended.
    """

    def __init__(self) -> None:
        self.source: ModuleType | None = None
        self.is_done = False
        self._future: Future[None] | None = None
        self._lock = threading.Lock()

    def start(self) -> Future[None]:
        with self._lock:
            if self._future is None:
                self._future = future = Future[None]()
                future.set_running_or_notify_cancel()  # One cancelled caller must not cancel the others.
                thread = threading.Thread(target=self._run, args=[future], name="raftalloc-prices")
                try:
                    thread.start()
                except RuntimeError:  # The interpreter is shutting down.
                    self._run(future)
            return self._future

    async def wait(self) -> None:
        if not self.is_done:
            await asyncio.wrap_future(self.start())

    def block(self) -> None:
        if not self.is_done:
            self.start().result()

    def finish(self) -> None:
        """Wait for an import that has started."""
        if self._future is not None:
            self._future.result()

    def _run(self, future: Future[None]) -> None:
        try:
            with contextlib.suppress(ImportError):
                self.source = importlib.import_module(f"{__package__}.list_prices")
        finally:
            self.is_done = True
            future.set_result(None)


loader: Final = Loader()
# A child has no copy of the thread, so its import would never end.
os.register_at_fork(before=loader.finish)
