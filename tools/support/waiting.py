"""Polling helpers.

The timeouts are generous, so that they detect hangs and tolerate a busy machine.
"""

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

WAIT_TIMEOUT_S: Final = 90.0
STALLED_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.01


async def until(condition: Callable[[], object]) -> None:
    """Poll until the condition holds. Raise AssertionError after WAIT_TIMEOUT_S."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + WAIT_TIMEOUT_S
    while not condition():
        assert clock() < deadline, "timed out waiting for the condition"
        await asyncio.sleep(_POLL_INTERVAL_S)


async def more_than(count: Callable[[], int], threshold: int) -> int:
    """Wait until the count exceeds `threshold`, and return it. Fail if it stalls for STALLED_S."""
    clock = asyncio.get_running_loop().time
    before, since = count(), clock()
    while (now := count()) <= threshold:
        if now > before:
            before, since = now, clock()
        assert clock() - since < STALLED_S, f"the count stalled at {now}, expected over {threshold}"
        await asyncio.sleep(_POLL_INTERVAL_S)
    return now
