"""Call the GPU driver, which can take seconds or hang, away from the event loop."""

import asyncio
import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def in_daemon_thread[Result](function: Callable[[], Result]) -> asyncio.Future[Result]:
    """Start a call. Unlike one from `asyncio.to_thread`, it cannot delay the process's exit."""
    future: Future[Result] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)

    threading.Thread(target=run, name="raftalloc-driver", daemon=True).start()
    return asyncio.wrap_future(future)
