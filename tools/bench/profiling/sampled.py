"""Run a module like `python -m`, and sample its CPU time by part of the program.

    python -m tools.bench.profiling.sampled FILE MODULE ARGUMENT...

A timer interrupts the main thread after every 8 ms of its CPU time, which costs about 1%. The time
since the last sample goes to the innermost frame that `parts` knows. Time in C counts for the
caller.
"""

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

from tools.bench.profiling.parts import COUNTS, PARTS, part_of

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
    """Samples from `start` until the process exits. Must run in the main thread."""

    def __init__(self, counts: Path) -> None:
        """Create the file `counts`, which `parts.seconds_by_part` reads."""
        counts.write_bytes(bytes(COUNTS.size))
        with counts.open("r+b") as file:
            self._counts = memoryview(mmap.mmap(file.fileno(), COUNTS.size)).cast("q")
        self._part_indices: dict[int, int | None] = {}
        self._seen: list[CodeType] = []
        self._until = 0

    def start(self) -> None:
        """Start a per-thread timer. `signal.setitimer` would count other threads too."""
        self._until = time.thread_time_ns()
        signal.signal(signal.SIGPROF, self._sample)
        library = ctypes.CDLL(None, use_errno=True)
        event = _Event(None, signal.SIGPROF, _SIGEV_THREAD_ID, threading.get_native_id())
        timer = ctypes.c_void_p()
        every = (ctypes.c_long * 4)(0, INTERVAL_NS, 0, INTERVAL_NS)
        if library.timer_create(
            _CLOCK_THREAD_CPUTIME_ID, ctypes.byref(event), ctypes.byref(timer)
        ) or library.timer_settime(timer, 0, every, None):
            raise OSError(ctypes.get_errno(), "cannot create a thread CPU timer")
        # Python restores default handlers at exit, and this signal's default kills the process.
        atexit.register(library.timer_delete, timer)

    def _sample(self, _number: int, frame: FrameType | None) -> None:
        now = time.thread_time_ns()
        index = None
        while frame is not None and (index := self._part_index(frame)) is None:
            frame = frame.f_back
        self._counts[_OTHER if index is None else index] += now - self._until
        self._until = now

    def _part_index(self, frame: FrameType) -> int | None:
        """Return the index of the frame's part in PARTS, or None to use its caller's."""
        code = frame.f_code
        # Key by id, because hashing a code object is slow.
        if id(code) not in self._part_indices:
            self._seen.append(code)  # Keeps its id from being reused.
            # The main module is named __main__, but its spec has the real name.
            spec = frame.f_globals.get("__spec__")
            module = spec.name if spec else frame.f_globals.get("__name__", "")
            part = part_of(f"{module}.{code.co_qualname}")
            self._part_indices[id(code)] = PARTS.index(part) if part else None
        return self._part_indices[id(code)]


def main(counts: str, module: str, *arguments: str) -> None:
    """Run the module in this process."""
    Sampler(Path(counts)).start()
    run_as_main(module, arguments)


def run_as_main(module: str, arguments: Sequence[str]) -> None:
    """Run a module like `python -m`."""
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
