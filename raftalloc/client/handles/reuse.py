"""Catch a handle that is used like a semaphore. Its block releases it, so it can have only one."""

import threading
from typing import Final

from raftalloc.errors import InvalidRequest

_REMEDY: Final = "call `acquire` each time, in the `with` or `async with` statement"


class ReuseCheck:
    """Lets one block enter a handle, from any thread."""

    def __init__(self) -> None:
        self._entry = threading.Lock()

    def enter(self, allocation_id: int, *, is_released: bool) -> None:
        if is_released:
            raise reuse_error(
                f"allocation {allocation_id} is already released, so this block would hold nothing"
            )
        if not self._entry.acquire(blocking=False):
            raise reuse_error(
                f"allocation {allocation_id} is already in a block, whose end releases it"
            )


def reuse_error(problem: str) -> InvalidRequest:
    return InvalidRequest("acquire", problem, _REMEDY)
