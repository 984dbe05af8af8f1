"""Allocate CPU, memory, GPUs and API quota to agents and workflows, replicated with Raft.

Start with `SyncResourceManager`, or with `ResourceManager` under asyncio.
Both use your cluster, or run a replica in this process if there is none.

Example:
    from raftalloc import SyncResourceManager

    with SyncResourceManager() as manager:
        manager.start_resource_tracking()  # Offer this machine.
        with manager.acquire(cpu=1, wait="1m") as allocation:
            print("holding one core of", allocation.node_id)

The names exported here are the public Python API. They are imported lazily,
so that the daemon and the store process load only the modules they need.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.api.gpu_cards import GpuCard
    from raftalloc.client.client import Client
    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.client.handles.reservation import Reservation
    from raftalloc.client.model.history import HistoryPeriod
    from raftalloc.client.model.listings import Node, PendingRequest
    from raftalloc.client.model.placement import (
        Affinity,
        Alternative,
        GangLayout,
        GangRole,
        Spread,
        Terms,
        Toleration,
    )
    from raftalloc.client.model.pools import (
        Elasticity,
        MisplacedAllocation,
        Pool,
        PoolMembers,
        PoolMove,
    )
    from raftalloc.client.model.queue import QueueSettings
    from raftalloc.client.model.rate_limits import RateBucket, RateLimit
    from raftalloc.client.model.requests import (
        Constraint,
        Operator,
        Policy,
        Priority,
        ResourceRequest,
    )
    from raftalloc.client.model.reservations import Occurrence
    from raftalloc.client.model.results import (
        HistoryRecord,
        KindQuota,
        KindUtilization,
        QuotaUsage,
        Refusal,
        UtilizationMetrics,
    )
    from raftalloc.client.model.setup import ConfigChange
    from raftalloc.client.throttle.feedback import CallOutcome, ErrorScope
    from raftalloc.client.throttle.limiter import RateLimiter, SyncRateLimiter
    from raftalloc.client.throttle.permit import Permit
    from raftalloc.client.throttle.usage import TokenUsage
    from raftalloc.errors import (
        AllocationLost,
        Compacted,
        ConfigError,
        DataDirectoryError,
        Forbidden,
        InvalidRequest,
        NoLeader,
        NotLeader,
        OutcomeUnknown,
        Overloaded,
        RaftallocError,
        RateLimited,
        Rejected,
        ReplicaFailed,
        Unauthenticated,
        Unavailable,
    )
    from raftalloc.manager import (
        ResourceManager,
        SyncAllocation,
        SyncReservation,
        SyncResourceManager,
    )
    from raftalloc.manager.requires.current import current_allocation
    from raftalloc.manager.timeline import TimelineEvent
    from raftalloc.security.files import TlsFiles

__version__ = "0.14.0"

_EXPORT_MODULES = {
    "Affinity": "raftalloc.client.model.placement",
    "Allocation": "raftalloc.client.handles.allocation",
    "AllocationLost": "raftalloc.errors",
    "Alternative": "raftalloc.client.model.placement",
    "CallOutcome": "raftalloc.client.throttle.feedback",
    "ErrorScope": "raftalloc.client.throttle.feedback",
    "Client": "raftalloc.client.client",
    "Compacted": "raftalloc.errors",
    "ConfigError": "raftalloc.errors",
    "GpuCard": "raftalloc.api.gpu_cards",
    "Constraint": "raftalloc.client.model.requests",
    "DataDirectoryError": "raftalloc.errors",
    "Elasticity": "raftalloc.client.model.pools",
    "Forbidden": "raftalloc.errors",
    "GangLayout": "raftalloc.client.model.placement",
    "GangRole": "raftalloc.client.model.placement",
    "HistoryPeriod": "raftalloc.client.model.history",
    "HistoryRecord": "raftalloc.client.model.results",
    "InvalidRequest": "raftalloc.errors",
    "KindQuota": "raftalloc.client.model.results",
    "KindUtilization": "raftalloc.client.model.results",
    "MisplacedAllocation": "raftalloc.client.model.pools",
    "NoLeader": "raftalloc.errors",
    "Node": "raftalloc.client.model.listings",
    "NotLeader": "raftalloc.errors",
    "Occurrence": "raftalloc.client.model.reservations",
    "Operator": "raftalloc.client.model.requests",
    "OutcomeUnknown": "raftalloc.errors",
    "Overloaded": "raftalloc.errors",
    "PendingRequest": "raftalloc.client.model.listings",
    "Permit": "raftalloc.client.throttle.permit",
    "Policy": "raftalloc.client.model.requests",
    "Pool": "raftalloc.client.model.pools",
    "PoolMembers": "raftalloc.client.model.pools",
    "PoolMove": "raftalloc.client.model.pools",
    "Priority": "raftalloc.client.model.requests",
    "ConfigChange": "raftalloc.client.model.setup",
    "QueueSettings": "raftalloc.client.model.queue",
    "QuotaUsage": "raftalloc.client.model.results",
    "RaftallocError": "raftalloc.errors",
    "RateBucket": "raftalloc.client.model.rate_limits",
    "RateLimit": "raftalloc.client.model.rate_limits",
    "RateLimited": "raftalloc.errors",
    "RateLimiter": "raftalloc.client.throttle.limiter",
    "Refusal": "raftalloc.client.model.results",
    "Rejected": "raftalloc.errors",
    "ReplicaFailed": "raftalloc.errors",
    "Reservation": "raftalloc.client.handles.reservation",
    "ResourceManager": "raftalloc.manager",
    "ResourceRequest": "raftalloc.client.model.requests",
    "Spread": "raftalloc.client.model.placement",
    "SyncAllocation": "raftalloc.manager",
    "SyncRateLimiter": "raftalloc.client.throttle.limiter",
    "SyncReservation": "raftalloc.manager",
    "SyncResourceManager": "raftalloc.manager",
    "Terms": "raftalloc.client.model.placement",
    "TimelineEvent": "raftalloc.manager.timeline",
    "TokenUsage": "raftalloc.client.throttle.usage",
    "TlsFiles": "raftalloc.security.files",
    "Toleration": "raftalloc.client.model.placement",
    "Unauthenticated": "raftalloc.errors",
    "Unavailable": "raftalloc.errors",
    "UtilizationMetrics": "raftalloc.client.model.results",
    "current_allocation": "raftalloc.manager.requires.current",
}

__all__ = [
    "Affinity",
    "Allocation",
    "AllocationLost",
    "Alternative",
    "CallOutcome",
    "Client",
    "Compacted",
    "ConfigChange",
    "ConfigError",
    "Constraint",
    "DataDirectoryError",
    "Elasticity",
    "ErrorScope",
    "Forbidden",
    "GangLayout",
    "GangRole",
    "GpuCard",
    "HistoryPeriod",
    "HistoryRecord",
    "InvalidRequest",
    "KindQuota",
    "KindUtilization",
    "MisplacedAllocation",
    "NoLeader",
    "Node",
    "NotLeader",
    "Occurrence",
    "Operator",
    "OutcomeUnknown",
    "Overloaded",
    "PendingRequest",
    "Permit",
    "Policy",
    "Pool",
    "PoolMembers",
    "PoolMove",
    "Priority",
    "QueueSettings",
    "QuotaUsage",
    "RaftallocError",
    "RateBucket",
    "RateLimit",
    "RateLimited",
    "RateLimiter",
    "Refusal",
    "Rejected",
    "ReplicaFailed",
    "Reservation",
    "ResourceManager",
    "ResourceRequest",
    "Spread",
    "SyncAllocation",
    "SyncRateLimiter",
    "SyncReservation",
    "SyncResourceManager",
    "Terms",
    "TimelineEvent",
    "TlsFiles",
    "TokenUsage",
    "Toleration",
    "Unauthenticated",
    "Unavailable",
    "UtilizationMetrics",
    "__version__",
    "current_allocation",
]


def _import_export(name: str) -> object:
    """Import a public name on first access."""
    if name not in _EXPORT_MODULES:
        raise AttributeError(f"module 'raftalloc' has no attribute {name!r}")
    value: object = getattr(import_module(_EXPORT_MODULES[name]), name)
    globals()[name] = value
    return value


if not TYPE_CHECKING:  # A type checker would accept any name.
    __getattr__ = _import_export


def __dir__() -> list[str]:
    """List the module's names, including exports that are not imported yet."""
    return sorted({*globals(), *__all__})
