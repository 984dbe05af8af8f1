"""Append lines to the call log on a thread, so that a slow or full disk delays and fails no call."""

import contextlib
import logging
import os
import threading
from collections import deque
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from pathlib import Path

QUEUED_LINES_MAX: Final = 50_000
BATCH_SECONDS: Final = 0.05
"""The pause after a write, in which lines gather. Waking the thread for each would slow the proxy."""
CLOSE_SECONDS: Final = 5.0
WARNING_SECONDS: Final = 60.0

_log = logging.getLogger(__name__)
_clock: Final = SystemClock()


class CallLog:
    """A file of lines, which is opened again once its path names another file or none."""

    def __init__(self, path: Path) -> None:
        """Open the file. Raises `InvalidRequest`."""
        self._path = path
        try:
            self._descriptor = self._open()
        except OSError as error:
            problem = f"cannot open {str(path)!r}: {error.strerror}"
            remedy = "name a file in a directory that the proxy can write to"
            raise InvalidRequest("call_log", problem, remedy) from None
        self._lines: deque[str] = deque()
        self._has_lines = threading.Event()
        self._is_closing = threading.Event()
        self._dropped = self._unwritten = 0  # Each has one thread that changes it.
        self._quiet_until = 0.0
        self._thread = threading.Thread(target=self._run, name="raftalloc-call-log", daemon=True)
        self._thread.start()

    @property
    def lost(self) -> int:
        """The number of lines that will never be written."""
        return self._dropped + self._unwritten

    def append(self, line: str) -> None:
        if len(self._lines) >= QUEUED_LINES_MAX:
            self._dropped += 1
            self._warn("the disk is too slow")
            return
        self._lines.append(line)
        if not self._has_lines.is_set():
            self._has_lines.set()

    def close(self) -> None:
        """Write the remaining lines, for at most `CLOSE_SECONDS`."""
        self._is_closing.set()
        self._has_lines.set()
        self._thread.join(CLOSE_SECONDS)
        if self._thread.is_alive():
            _log.warning("the call log may lack its last lines: the disk is too slow")
        if self.lost:
            _log.warning("the call log lost %d lines in all", self.lost)

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def _run(self) -> None:
        while self._lines or not self._is_closing.is_set():
            self._has_lines.wait()
            if not self._is_closing.is_set():
                self._has_lines.clear()
            if batch := [self._lines.popleft() for _ in range(len(self._lines))]:
                self._write("\n".join([*batch, ""]).encode())
            if self._is_closing.wait(BATCH_SECONDS):
                self._has_lines.set()
        with contextlib.suppress(OSError):
            os.close(self._descriptor)

    def _write(self, data: bytes) -> None:
        written = 0
        try:
            self._follow_rotation()
            while written < len(data):
                written += os.write(self._descriptor, data[written:])
        except OSError as error:
            # Half a line would make the rest of the file unreadable to jq.
            if partial := written - (data.rfind(b"\n", 0, written) + 1):
                with contextlib.suppress(OSError):
                    end = os.lseek(self._descriptor, 0, os.SEEK_CUR)
                    os.ftruncate(self._descriptor, end - partial)
            self._unwritten += data.count(b"\n", written)
            self._warn(error.strerror or type(error).__name__)

    def _follow_rotation(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(self._path.stat(), os.fstat(self._descriptor)):
                return
        previous, self._descriptor = self._descriptor, self._open()
        os.close(previous)

    def _warn(self, reason: str) -> None:
        if (now := _clock.monotonic()) >= self._quiet_until:
            self._quiet_until = now + WARNING_SECONDS
            _log.warning("the call log has lost %d lines so far: %s", self.lost, reason)
