"""Imitate a core of half the speed, with a real-time process that takes every other few milliseconds."""

import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

SLICE_SECONDS: Final = 0.002
LIFETIME_SECONDS: Final = 120
"""The process ends by itself if the benchmark is killed."""


@contextmanager
def half_speed(cores: Iterable[int]) -> Iterator[None]:
    """Slow down the first of `cores` during the block. A real-time priority needs root."""
    with subprocess.Popen([sys.executable, "-I", __file__]) as process:
        try:
            os.sched_setaffinity(process.pid, [min(cores)])
            os.sched_setscheduler(process.pid, os.SCHED_FIFO, os.sched_param(1))
            yield
        finally:
            process.kill()


def _take_half() -> None:
    for _ in range(round(LIFETIME_SECONDS / SLICE_SECONDS / 2)):
        busy_until = time.perf_counter() + SLICE_SECONDS
        while time.perf_counter() < busy_until:
            pass
        time.sleep(SLICE_SECONDS)


if __name__ == "__main__":
    _take_half()
