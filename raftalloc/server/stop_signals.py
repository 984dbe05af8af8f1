"""Handle SIGTERM and SIGINT on a thread, so that a blocked event loop cannot keep the daemon alive.

SIGHUP, which log rotation sends, is logged and ignored. On a terminal, it means that the terminal has
closed, and starts a shutdown.
"""

import os
import signal
import socket
import threading
from concurrent.futures import wait
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from raftalloc.runtime.system import kill_children, start_thread
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

CLOSE_SECONDS_MAX: Final = 12.0
"""Time allowed for shutdown on top of `timeouts.shutdown_ms`."""
_LOG_SECONDS_MAX: Final = 0.5
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
log = get_logger(__name__)


class StopSignals:
    """Starts a shutdown on the first signal. Exits on the second, or when the shutdown is overdue."""

    def __init__(self, grace_seconds: float, overdue_exit_code: int) -> None:
        self._seconds_max = grace_seconds + CLOSE_SECONDS_MAX
        self._overdue_exit_code = overdue_exit_code
        self._deadline = threading.Timer(self._seconds_max, self._exit_overdue)
        self._deadline.daemon = True
        self._sender: socket.socket | None = None
        is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        self._stops_on_hangup = _runs_on_terminal() and not is_nohup

    def install(self, on_stop: Callable[[], object]) -> None:
        """Handle the signals, calling `on_stop` on another thread.

        Call this in the running event loop, which takes over the wakeup descriptor when it starts.
        """
        receiver, self._sender = socket.socketpair()
        self._sender.setblocking(False)
        # Python runs handlers on the main thread only, but writes each signal's number here at once.
        signal.set_wakeup_fd(self._sender.fileno())
        for number in (*_SIGNALS, signal.SIGHUP):
            signal.signal(number, lambda *_: None)
            signal.siginterrupt(number, False)
        start_thread("signals", lambda: self._receive(receiver, on_stop))

    def close(self) -> None:
        """Cancel the deadline, because the shutdown is complete."""
        self._deadline.cancel()
        if self._sender is not None:
            signal.set_wakeup_fd(-1)
            self._sender.close()

    def _receive(self, receiver: socket.socket, on_stop: Callable[[], object]) -> None:
        is_stopping = False
        with receiver:
            while received := receiver.recv(1):
                if received[0] == signal.SIGHUP:
                    start_thread("report", self._report_hangup)  # The log may be on a hung disk.
                    # Both the shell and the kernel may send one, so a second forces no exit.
                    if is_stopping or not self._stops_on_hangup:
                        continue
                elif received[0] not in _SIGNALS:
                    continue
                if is_stopping:
                    os._exit(128 + received[0])
                is_stopping = True
                self._deadline.start()
                with suppress(RuntimeError):  # The event loop has already closed.
                    on_stop()

    def _report_hangup(self) -> None:
        if self._stops_on_hangup:
            log.info("stopping on SIGHUP; to outlive the terminal, start the replica with nohup")
        else:
            log.info(
                "ignored SIGHUP; logs go to stderr, and a changed configuration needs a restart"
            )

    def _exit_overdue(self) -> NoReturn:
        def report() -> None:
            log.error(
                "shutdown has not finished, so the replica exits; check whether a disk is hung",
                seconds=self._seconds_max,
            )

        wait([start_thread("report", report)], _LOG_SECONDS_MAX)  # The log may be on that disk.
        kill_children()
        os._exit(self._overdue_exit_code)


def _runs_on_terminal() -> bool:
    """Return whether this process logs to its terminal or is in its foreground, unlike those of `up`."""
    try:
        with open(os.ctermid(), "rb", buffering=0) as terminal:
            return os.isatty(2) or os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
