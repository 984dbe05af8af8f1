"""Stop renewing a listing that the program drops, and warn when it drops any other unreleased handle.

The session refers to every handle that it renews, so those are never collected. The program therefore
gets a view: a second object with the same state, to which nothing else refers.
"""

import logging
import sys
import weakref
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.allocation import Allocation

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.throttle.limiter import RateLimiter

_LIMITERS: Final[weakref.WeakKeyDictionary[RateLimiter, _Finalizer]] = weakref.WeakKeyDictionary()
"""A program that keeps only a handle's limiter still uses the allocation."""

_log = logging.getLogger(__name__)


class _Finalizer:
    """Is collected with the last view of an allocation or its members. It releases nothing: work may go on."""

    def __init__(self, allocation: Allocation) -> None:
        self._allocation = allocation

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_exiting() or not self._allocation._releases_on_exit:
            return
        held = [each.message for each in self._allocation._trackers if each.is_held]
        if self._allocation._on_drop is not None:
            self._allocation._on_drop()
        elif held:
            _log.warning(
                "allocation %s is still held, but its handle was dropped; to release it, call release() "
                "on its entry in manager.allocations_of(%r), or close the manager that acquired it",
                held[0].id if len(held) == 1 else f"{held[0].id} (with {len(held) - 1} more)",
                held[0].agent_id,
            )


class _View(Allocation):
    __slots__ = ("_finalizer", "_member_views")

    def __init__(self, allocation: Allocation, finalizer: _Finalizer) -> None:
        self.__dict__ = allocation.__dict__
        self._parent = allocation._parent
        self._guard = allocation._guard
        self._reuse = allocation._reuse
        self._finalizer = finalizer
        self._member_views = tuple(
            _View(each, finalizer) for each in allocation.members if each is not allocation
        )

    @property
    def members(self) -> tuple[Allocation, ...]:  # type: ignore[override]
        return self._member_views or (self,)

    def rate_limiter(self, kind: str = "") -> RateLimiter:
        limiter = super().rate_limiter(kind)
        _LIMITERS[limiter] = self._finalizer
        return limiter


def hand_out(
    allocation: Allocation, on_notice: Callable[[Allocation], object] | None = None
) -> Allocation:
    """Return the program's handle of a grant, which `on_notice` also receives. Call it on the program's loop."""
    view = _View(allocation, _Finalizer(allocation))
    if on_notice is not None:
        get_view = weakref.ref(view)
        allocation._call_on_notice(lambda: on_notice(get_view() or allocation))
    return view
