"""`ResourceManager`, the asyncio API for agents and operators.

Example:
    async with ResourceManager() as manager:  # Embedded replica.
        await manager.start_resource_tracking()  # Register this machine as a node.
        async with manager.acquire(cpu=1, memory="2Gi", agent_id="analyzer_01") as allocation:
            ...
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.errors import InvalidRequest
from raftalloc.manager.access import AccessMixin
from raftalloc.manager.allocations import AllocationMixin
from raftalloc.manager.analytics import AnalyticsMixin
from raftalloc.manager.audit import AuditMixin
from raftalloc.manager.diagnostics import DiagnosticsMixin
from raftalloc.manager.fleet import FleetMixin
from raftalloc.manager.pools import PoolMixin
from raftalloc.manager.quotas import QuotaMixin
from raftalloc.manager.rate_limits import RateLimitMixin
from raftalloc.manager.scheduling import SchedulingMixin

if TYPE_CHECKING:
    from raftalloc.manager.synchronous import SyncResourceManager


class ResourceManager(
    AllocationMixin,
    FleetMixin,
    PoolMixin,
    SchedulingMixin,
    QuotaMixin,
    RateLimitMixin,
    AuditMixin,
    AnalyticsMixin,
    DiagnosticsMixin,
    AccessMixin,
):
    """Allocate resources and manage nodes, pools, quotas, rate limits and reservations.

    The manager connects on first use. Use `async with`, or call `close` when done. Any number of
    tasks may share it. RPCs without a method here are available through `client`.

    All methods use the same units:

    - Amounts are cores for `cpu`, GB for `memory` and `disk`, devices for `gpu` and Mbps for
      `network`. They are rounded up to a multiple of the canonical unit: 1/1024 for
      memory and disk, otherwise 1/1000. Protobuf messages count in canonical units.
    - One GB is 1024 MiB.
    - A duration is a number of seconds, a `timedelta`, or a string such as "30m" or "24h".
    - A timestamp is a `datetime` or an ISO 8601 string, with a time zone in either case.

    In addition to the errors it lists, a method that contacts the cluster can raise:

    - `InvalidRequest` if an argument is invalid or the manager is closed.
    - `Unavailable` if the call did not take effect and is safe to retry.
    - `OutcomeUnknown` if a write may or may not have taken effect.
    - `Unauthenticated` or `Forbidden` if the client certificate does not permit the call.
    """

    _sync: SyncResourceManager | None = None

    @property
    def sync(self) -> SyncResourceManager:
        """A blocking wrapper that runs this manager on a background event loop.

        Raises:
            InvalidRequest: Another event loop has already initialized the manager.
        """
        from raftalloc.manager.synchronous import SyncResourceManager  # Avoid an import cycle.

        if self._sync is None:
            if self._connection is not None:
                raise InvalidRequest(
                    "sync",
                    "the manager is already bound to an event loop",
                    "create a separate SyncResourceManager",
                )
            self._sync = SyncResourceManager(self)
        return self._sync
