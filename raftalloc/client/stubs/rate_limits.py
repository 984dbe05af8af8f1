"""Change one rate limit of the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.model.limit_edits import LimitEdit
    from raftalloc.client.stubs.generated import ThrottleService


async def edit_limit(service: ThrottleService, edit: LimitEdit) -> throttle_pb2.SetLimitResponse:
    """Read, change and write a limit, which is created if necessary."""
    try:
        stored = (await service.get_limit(throttle_pb2.GetLimitRequest(**edit.key))).status.limit
    except Rejected as error:
        if error.code != "UNKNOWN_RATE_LIMIT":
            raise
        stored = throttle_pb2.RateLimit()
    require_known_settings(f"rate limit {stored.name}", stored)
    return await service.set_limit(throttle_pb2.SetLimitRequest(limit=edit.apply(stored)))
