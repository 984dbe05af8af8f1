"""Choose the quota of a request that names no agent, for a caller who may not use the default."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftalloc.api.v1 import access_pb2
from raftalloc.cli.request_options import DEFAULT_AGENT
from raftalloc.errors import Forbidden, ReplicaFailed

if TYPE_CHECKING:
    from raftalloc.api.v1 import allocator_pb2
    from raftalloc.client.client import Client


async def use_own_quota(client: Client, request: allocator_pb2.AllocateRequest) -> None:
    """Charge the caller's only quota if the default agent would be denied."""
    if request.agent_id != DEFAULT_AGENT or request.agent_type:
        return
    with suppress(
        Forbidden, ReplicaFailed
    ):  # No role, or a release without roles. The request reports it.
        identity = await client.access.who_am_i()
        quotas = {each.binding.quota for each in identity.grants if "allocate" in each.permissions}
        if len(quotas) == 1 and "" not in quotas:
            question = access_pb2.CanIRequest(permission="allocate", quota=DEFAULT_AGENT)
            if not (await client.access.can_i(question)).allowed:
                (request.agent_type,) = quotas
