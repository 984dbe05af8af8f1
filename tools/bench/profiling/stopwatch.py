"""Run a module like `python -m`, and record its long event loop steps.

    python -m tools.bench.profiling.stopwatch FILE MODULE ARGUMENT...

Each line of FILE has the CPU milliseconds, the elapsed milliseconds and a description. Garbage
collection runs within steps, and is included. Long journal syncs are recorded too: they do not
block the loop, but they delay every grant.
"""

import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

from tools.bench.profiling.sampled import run_as_main

LONG_MS: Final = 1.0
SYNC: Final = "fdatasync"


class Pause(NamedTuple):
    """One event loop step."""

    cpu_ms: float
    wall_ms: float
    source: str


def pauses(file: Path) -> list[Pause]:
    """Return the steps recorded so far, in order."""
    lines = [line.split(" ", 2) for line in file.read_text(encoding="utf-8").split("\n")[:-1]]
    return [Pause(float(cpu), float(wall), source) for cpu, wall, source in lines]


def main(file: str, module: str, *arguments: str) -> None:
    """Run the module in this process."""
    step, sync = asyncio.Handle._run, os.fdatasync

    def timed_sync(descriptor: Any, /) -> None:
        wall = time.perf_counter()
        sync(descriptor)
        if (wall_ms := (time.perf_counter() - wall) * 1e3) > LONG_MS:
            lines.write(f"0 {wall_ms:.2f} {SYNC}\n".encode())

    def timed(handle: Any) -> None:
        callback, cpu, wall = handle._callback, time.thread_time(), time.perf_counter()
        step(handle)
        wall_ms = (time.perf_counter() - wall) * 1e3
        if wall_ms > LONG_MS:
            task = getattr(callback, "__self__", None)
            source = task.get_coro() if isinstance(task, asyncio.Task) else callback
            cpu_ms = (time.thread_time() - cpu) * 1e3
            lines.write(
                f"{cpu_ms:.2f} {wall_ms:.2f} {getattr(source, '__qualname__', 'other')}\n".encode()
            )

    with Path(file).open("wb", buffering=0) as lines:
        os.fdatasync = timed_sync  # type: ignore[assignment]  # Callers pass the argument by position.
        asyncio.Handle._run = timed  # type: ignore[method-assign, assignment]  # asyncio has no hook for it
        uvloop.run = asyncio.run  # type: ignore[assignment]  # uvloop's steps cannot be timed.
        run_as_main(module, arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
