"""The high-level Python API, backed by a cluster or by an embedded replica.

Start with `ResourceManager` in `asynchronous`. Its quota methods are in `quotas`, and `explain` and
`what_if` are in `diagnostics`. `synchronous` wraps it for code without an event loop.
"""

from __future__ import annotations

from raftalloc.manager.asynchronous import ResourceManager
from raftalloc.manager.synchronous import SyncAllocation, SyncResourceManager

__all__ = ["ResourceManager", "SyncAllocation", "SyncResourceManager"]
