"""Progress reporting and graceful interruption for long-running commands.

Progress goes to stderr: a bar on a terminal, otherwise an occasional line. The first Ctrl-C
requests a stop; the second raises `KeyboardInterrupt`.
"""

import signal
from time import perf_counter
from typing import TYPE_CHECKING, Final, Self

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from raftalloc.cli import output

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

_REDRAW_INTERVAL_S: Final = 0.1
_LOG_INTERVAL_S: Final = 30.0
"""Interval between progress lines without a terminal. Shorter jobs print none."""


class ProgressBar:
    """Context manager that shows progress and handles SIGINT. Use it in the main thread.

    The first Ctrl-C sets `stopped` and calls `on_stop`.
    """

    def __init__(self, log_seconds: float | None = None) -> None:
        self._log_seconds = _LOG_INTERVAL_S if log_seconds is None else log_seconds
        self.stopped = False
        self.on_stop: Callable[[], object] | None = None
        console = output.console(error=True)
        self._bar = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("[dim]{task.fields[note]}"),
            console=console,
            transient=True,
            disable=not console.is_terminal,
        )
        self._task = self._bar.add_task("", total=None, note="")
        self._is_terminal = console.is_terminal
        self._shown_at = 0.0 if self._is_terminal else perf_counter()

    def __enter__(self) -> Self:
        self._previous_handler = signal.signal(signal.SIGINT, self._interrupt)
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()
        signal.signal(signal.SIGINT, self._previous_handler)

    def show(self, description: str, done: int, total: int | None, note: str = "") -> None:
        """Report progress. Output is rate-limited, so frequent calls are cheap."""
        now = perf_counter()
        if now - self._shown_at < (_REDRAW_INTERVAL_S if self._is_terminal else self._log_seconds):
            return
        self._shown_at = now
        if not self._is_terminal:
            output.print_line(
                f"{description}: {done} of {'?' if total is None else total}", note=note, error=True
            )
        else:
            self._bar.update(
                self._task, description=description, completed=done, total=total, note=note
            )

    def _interrupt(self, _number: int, _frame: FrameType | None) -> None:
        if self.stopped:
            raise KeyboardInterrupt
        self.stopped = True
        if self.on_stop is not None:
            self.on_stop()
