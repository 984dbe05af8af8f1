"""Retry a check until it passes, because replicas and watches lag."""

import asyncio
import time
from typing import TYPE_CHECKING, Final

from raftalloc.errors import Compacted
from tools.chaos.calls import EXPECTED
from tools.support.reporting import say
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

_REMINDER_SECONDS: Final = 15.0
_POLL_SECONDS: Final = 0.2


async def lasting_problem(find: Callable[[], Awaitable[str]]) -> str:
    """Call `find` until it returns an empty string. If it never does, return its last problem or error."""
    began = reminded = time.monotonic()
    while True:
        try:
            problem = await find()
        except (*EXPECTED, Compacted) as error:
            problem = repr(error)
        if not problem or time.monotonic() > began + WAIT_TIMEOUT_S:
            return problem
        if time.monotonic() > reminded + _REMINDER_SECONDS:
            reminded = time.monotonic()
            say(f"still waiting: {problem}")
        await asyncio.sleep(_POLL_SECONDS)
