"""Tell a manager's own releases from those of other programs. The cluster reports both as `RELEASED`."""

import weakref
from dataclasses import dataclass


@dataclass(slots=True, weakref_slot=True)
class OwnRelease:
    """The record that all handles of one allocation share."""

    is_requested: bool = False


class OwnReleases:
    """Records the releases of allocations that have a handle, and forgets each with its last handle."""

    def __init__(self) -> None:
        self._by_id: weakref.WeakValueDictionary[int, OwnRelease] = weakref.WeakValueDictionary()

    def watch(self, allocation_id: int) -> OwnRelease:
        return self._by_id.setdefault(allocation_id, OwnRelease())

    def record(self, allocation_id: int) -> None:
        """Call this before sending the release, because its notice can arrive before the reply."""
        if release := self._by_id.get(allocation_id):
            release.is_requested = True
