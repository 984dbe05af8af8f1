"""Keep a decorated function's resources until the future that it returned is done."""

import asyncio
import concurrent.futures
import weakref
from typing import Final

from raftalloc.manager.requires.holds import AnyFuture, Hold

FUTURE_TYPES: Final = (asyncio.Future, concurrent.futures.Future)
_BARE: Final[weakref.WeakSet[AnyFuture]] = weakref.WeakSet()
"""Remembered, because a hold's own reference would later look like a worker's."""


def is_bare(future: AnyFuture) -> bool:
    """Return whether a decorated function left it to its caller to complete a future."""
    return future in _BARE


def hold_until_done(future: AnyFuture, call_hold: Hold, *, is_shared: bool) -> None:
    """Pass the hold of a call to its future.

    An executor's queued future has the same type and state as a bare `Future()`, which only the caller
    can complete. The difference is `is_shared`: any worker must keep a reference to its future.
    """
    if type(future) in FUTURE_TYPES and not (is_shared or weakref.getweakrefcount(future)):
        _BARE.add(future)
    hold = call_hold.transfer_to_future(future, is_bare=is_bare(future))
    allocation = hold.allocation
    if allocation and allocation._guard and isinstance(future, asyncio.Future):

        def cancel_if_lost() -> None:
            if allocation.lost and hold.allocation:
                hold.abandon()
                future.cancel()

        future.get_loop().call_soon_threadsafe(allocation._listen, cancel_if_lost)
    future.add_done_callback(lambda _: hold.finish())
