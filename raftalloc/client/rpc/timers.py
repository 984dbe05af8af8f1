"""Read a timer's due time on any event loop."""

import asyncio


def due_time(timer: asyncio.TimerHandle) -> float:
    """Return the loop time at which a timer fires.

    For a delay under half a millisecond, uvloop returns a handle without `when`, which is due at once.
    """
    if hasattr(timer, "when"):
        return timer.when()
    return asyncio.get_running_loop().time()
