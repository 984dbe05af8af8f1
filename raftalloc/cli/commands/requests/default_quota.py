"""Choose the quota of a request that names no agent, for a caller who may not use the default."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.cli.request_options import DEFAULT_AGENT
from raftalloc.client.handles.own_quota import find_own_quota

if TYPE_CHECKING:
    from raftalloc.api.v1 import allocator_pb2
    from raftalloc.client.client import Client


async def use_own_quota(client: Client, request: allocator_pb2.AllocateRequest) -> None:
    """Charge the caller's only quota if the default agent would be denied."""
    if request.agent_id == DEFAULT_AGENT and not request.agent_type:
        request.agent_type = await find_own_quota(client, DEFAULT_AGENT)
