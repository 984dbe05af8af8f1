"""Read the event loop's clock and timers, and validate timeouts."""

import asyncio
import sys

from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote


def loop_time() -> float:
    """Return the running event loop's monotonic time, in seconds."""
    return asyncio.get_running_loop().time()


def due_time(timer: asyncio.TimerHandle) -> float:
    """Return the loop time at which a timer fires.

    For a delay under half a millisecond, uvloop returns a handle without `when`, which is due at once.
    """
    if hasattr(timer, "when"):
        return timer.when()
    return asyncio.get_running_loop().time()


def check_timeout(seconds: float) -> float:
    """Return a positive, finite timeout, or raise `InvalidRequest`."""
    number = isinstance(seconds, (int, float)) and not isinstance(seconds, bool)
    if not number or not 0 < seconds <= sys.float_info.max:
        raise InvalidRequest(
            "timeout", f"{quote(seconds)} is not a positive number of seconds", "e.g. 10.0"
        )
    return float(seconds)
