"""Runs a module as `python -m` does, and counts meanwhile which part of the program spends the processor's time.

    python -m tests.bench.sampled FILE MODULE ARGUMENT...

A timer that runs only while the main thread does interrupts it after every 8 ms of its processor time, which costs
about 1 %. The time since the last interruption goes to the innermost frame that the table of `parts` knows. A call into
C is over by then, and counts for its caller.
"""

from __future__ import annotations

import atexit
import ctypes
import mmap
import runpy
import signal
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.bench.parts import COUNTS, PARTS, part_of

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType, FrameType

INTERVAL_NS: Final = 8_000_000
_CLOCK_THREAD_CPUTIME_ID: Final = 3
_SIGEV_THREAD_ID: Final = 4
_OTHER: Final = PARTS.index("other")


class _Event(ctypes.Structure):
    """struct sigevent of sigevent(3type)."""

    _fields_ = (
        ("value", ctypes.c_void_p),
        ("signal", ctypes.c_int),
        ("notify", ctypes.c_int),
        ("thread", ctypes.c_int),
        ("rest", ctypes.c_byte * 44),
    )


class Sampler:
    """Counts from `start` to the end of the process. Needs the main thread."""

    def __init__(self, counts: Path) -> None:
        """counts: a new file, for `parts.seconds_by_part`."""
        counts.write_bytes(bytes(COUNTS.size))
        with counts.open("r+b") as file:
            self._counts = memoryview(mmap.mmap(file.fileno(), COUNTS.size)).cast("q")
        self._places: dict[int, int | None] = {}
        self._seen: list[CodeType] = []
        self._until = 0

    def start(self) -> None:
        """Not signal.setitimer: that counts other threads too, and interrupts this one while it waits."""
        self._until = time.thread_time_ns()
        signal.signal(signal.SIGPROF, self._note)
        library = ctypes.CDLL(None, use_errno=True)
        event = _Event(None, signal.SIGPROF, _SIGEV_THREAD_ID, threading.get_native_id())
        timer = ctypes.c_void_p()
        every = (ctypes.c_long * 4)(0, INTERVAL_NS, 0, INTERVAL_NS)
        if library.timer_create(
            _CLOCK_THREAD_CPUTIME_ID, ctypes.byref(event), ctypes.byref(timer)
        ) or library.timer_settime(timer, 0, every, None):
            raise OSError(ctypes.get_errno(), "no timer of this thread's processor time")
        # Python gives signals back their defaults at its end, and the default of this one is to kill.
        atexit.register(library.timer_delete, timer)

    def _note(self, _number: int, frame: FrameType | None) -> None:
        now = time.thread_time_ns()
        place = None
        while frame is not None and (place := self._place(frame)) is None:
            frame = frame.f_back
        self._counts[_OTHER if place is None else place] += now - self._until
        self._until = now

    def _place(self, frame: FrameType) -> int | None:
        """Of the frame's part among PARTS; None: look at the caller."""
        code = frame.f_code
        # By its id: its hash would go over all that it holds.
        if id(code) not in self._places:
            self._seen.append(code)  # or another would get its id, and its part
            # A module that is run is called __main__; its spec knows better.
            spec = frame.f_globals.get("__spec__")
            module = spec.name if spec else frame.f_globals.get("__name__", "")
            part = part_of(f"{module}.{code.co_qualname}")
            self._places[id(code)] = PARTS.index(part) if part else None
        return self._places[id(code)]


def _name_thread(*_: object) -> None:
    """Tell the system how Python calls a thread that begins: until 3.14 it does not."""
    sys.setprofile(None)
    Path("/proc/thread-self/comm").write_text(threading.current_thread().name, encoding="utf-8")


def main(counts: str, module: str, *arguments: str) -> None:
    """Replace this program by the module, in the same process."""
    threading.setprofile(_name_thread)
    Sampler(Path(counts)).start()
    run_as_main(module, arguments)


def run_as_main(module: str, arguments: Sequence[str]) -> None:
    """As `python -m` would."""
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
