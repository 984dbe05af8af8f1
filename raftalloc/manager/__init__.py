"""The high-level Python API, backed by a cluster or by an embedded replica.

`managers` assembles `ResourceManager` from one mixin for each group of methods, and wraps it
for code without an event loop. `base`, `connection` and `backend` open and close it.
"""

from raftalloc.manager.managers import ResourceManager, SyncResourceManager
from raftalloc.manager.sync_handles import SyncAllocation, SyncReservation

__all__ = ["ResourceManager", "SyncAllocation", "SyncReservation", "SyncResourceManager"]
