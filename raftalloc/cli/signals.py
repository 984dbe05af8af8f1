"""Graceful SIGINT and SIGTERM handling for commands that must stop child processes."""

import asyncio
import signal
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator


SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class Shutdown(asyncio.Event):
    """An event that remembers the signal that set it."""

    signum: signal.Signals | None = None

    def set_by(self, signum: signal.Signals) -> None:
        self.signum = signum
        self.set()


@contextmanager
def shutdown_event() -> Iterator[Shutdown]:
    """Yield an event that is set on SIGINT or SIGTERM."""
    shutdown = Shutdown()
    loop = asyncio.get_running_loop()
    for signum in SIGNALS:
        loop.add_signal_handler(signum, shutdown.set_by, signum)
    try:
        yield shutdown
    finally:
        for signum in SIGNALS:
            loop.remove_signal_handler(signum)


@contextmanager
def deferred_signals() -> Iterator[None]:
    """Deliver the first SIGINT, SIGTERM or SIGHUP only after the block, unless that raises an error."""
    received: list[int] = []
    is_main_thread = threading.current_thread() is threading.main_thread()
    handlers = {
        signum: signal.signal(signum, lambda number, _: received.append(number))
        for signum in (*SIGNALS, signal.SIGHUP)
        if is_main_thread
    }
    try:
        yield
    finally:
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
    if received:
        signal.raise_signal(received[0])


async def run_until_signal[T](coroutine: Coroutine[Any, Any, T]) -> T | None:
    """Return the coroutine's result. On a signal, cancel it, await its cleanup and return None."""
    with shutdown_event() as shutdown:
        work = asyncio.create_task(coroutine)
        signal_wait = asyncio.create_task(shutdown.wait())
        await asyncio.wait((work, signal_wait), return_when=asyncio.FIRST_COMPLETED)
        signal_wait.cancel()
        work.cancel()
        await asyncio.wait((work, signal_wait))
        return None if work.cancelled() else work.result()
