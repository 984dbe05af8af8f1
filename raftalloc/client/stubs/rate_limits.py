"""Change one rate limit of the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.core.model.quantities import NO_LIMIT_DIGEST
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from raftalloc.client.model.limit_edits import LimitEdit
    from raftalloc.client.stubs.generated import ThrottleService

ATTEMPTS_MAX: Final = 32
"""An attempt fails only because another change succeeded, so this many simultaneous ones all do."""


async def edit_limit(service: ThrottleService, edit: LimitEdit) -> throttle_pb2.SetLimitResponse:
    """Read, change and write or create a limit. Start again if another change came in between."""
    attempts = 0
    while True:
        stored = await _read(service, edit)
        limit = stored.status.limit
        require_known_settings(f"rate limit {limit.name}", limit)
        request = throttle_pb2.SetLimitRequest(limit=edit.apply(limit), digest=stored.digest)
        try:
            return await service.set_limit(request)
        except Rejected as error:
            attempts += 1
            if error.code != "RATE_LIMIT_CHANGED" or attempts == ATTEMPTS_MAX:
                raise


async def _read(service: ThrottleService, edit: LimitEdit) -> throttle_pb2.GetLimitResponse:
    try:
        return await service.get_limit(throttle_pb2.GetLimitRequest(**edit.key))
    except Rejected as error:
        if error.code != "UNKNOWN_RATE_LIMIT":
            raise
        return throttle_pb2.GetLimitResponse(digest=NO_LIMIT_DIGEST)
