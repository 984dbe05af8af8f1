"""The high-level Python API, backed by a cluster or by an embedded replica.

`asynchronous` assembles `ResourceManager` from one mixin for each group of methods, and `synchronous`
wraps it for code without an event loop. `base`, `connection` and `backend` open and close it.
"""

from __future__ import annotations

from raftalloc.manager.asynchronous import ResourceManager
from raftalloc.manager.synchronous import SyncAllocation, SyncResourceManager

__all__ = ["ResourceManager", "SyncAllocation", "SyncResourceManager"]
