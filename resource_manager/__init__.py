"""A thin layer over `raftalloc` for code written against the Resource Allocation System API.

Its `ResourceManager` differs in three ways: `utilization` is in percent, a reservation in the past
raises, and config/resource_manager.yaml is read by default.
"""

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import raftalloc
from raftalloc import (
    Allocation,
    ConfigError,
    InvalidRequest,
    KindUtilization,
    Pool,
    Priority,
    QuotaUsage,
    RaftallocError,
    Rejected,
    Reservation,
    ResourceRequest,
    UtilizationMetrics,
)
from raftalloc.config.clients import ENDPOINTS_VARIABLE

if TYPE_CHECKING:
    from raftalloc.api.v1 import pools_pb2
    from raftalloc.values.times import Timestamp

__all__ = [
    "Allocation",
    "ConfigError",
    "InvalidRequest",
    "Pool",
    "Priority",
    "QuotaUsage",
    "RaftallocError",
    "Rejected",
    "Reservation",
    "ResourceManager",
    "ResourceRequest",
    "UtilizationMetrics",
]

_DEFAULT_CONFIG: Final = "config/resource_manager.yaml"


class ResourceManager(raftalloc.ResourceManager):
    """Allocates resources to agents. `raftalloc.ResourceManager` documents every method."""

    def __init__(self, config_path: str | os.PathLike[str] | None = None, **options: Any) -> None:
        """Use config/resource_manager.yaml, if it exists, unless another target is given."""
        targets = config_path, options.get("endpoints"), options.get("data_dir")
        if not (any(targets) or os.environ.get(ENDPOINTS_VARIABLE)) and os.path.exists(
            _DEFAULT_CONFIG
        ):
            config_path = _DEFAULT_CONFIG
        super().__init__(config_path, **options)

    async def get_utilization_metrics(self, **options: Any) -> UtilizationMetrics:
        """Get the fleet's usage by resource kind, with `utilization` from 0 to 100."""
        metrics = await super().get_utilization_metrics(**options)
        return metrics.map_values(_in_percent)

    async def reserve_resources(
        self, workflow_id: str, start_time: Timestamp | None = None, *args: Any, **options: Any
    ) -> Reservation:
        """Reserve capacity for a time window. Raises InvalidRequest if it starts in the past."""
        reservation = await super().reserve_resources(workflow_id, start_time, *args, **options)
        if reservation.refusal and reservation.refusal.code == "WINDOW_PAST":
            raise InvalidRequest("start_time", f"{start_time} is in the past", "use a future time")
        return reservation

    def _to_pool(self, message: pools_pb2.Pool) -> Pool:
        pool = super()._to_pool(message)
        return replace(pool, utilization=pool.utilization.map_values(_in_percent))


def _in_percent(kind: KindUtilization) -> KindUtilization:
    return replace(kind, utilization=kind.percent)
