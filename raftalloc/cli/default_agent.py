"""Give each principal its own default agent, so that people who share a quota take turns."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.api.v1 import access_pb2
from raftalloc.client.handles.own_quota import find_own_quota
from raftalloc.errors import Forbidden, ReplicaFailed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest
    from raftalloc.api.v1.quotas_pb2 import DelegateBudgetRequest
    from raftalloc.api.v1.reservations_pb2 import ReserveRequest
    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client

    AgentRequest = AllocateRequest | DelegateBudgetRequest | ReserveRequest

Result = TypeVar("Result")

DEFAULT_AGENT: Final = "cli"
_OWNER: Final = "local"


def default_agent_of(principal: str) -> str:
    return DEFAULT_AGENT if principal in ("", _OWNER) else f"{DEFAULT_AGENT}-{principal}"


def resolve_agent(connection: Connection, agent: str) -> str:
    """Return the agent ID that a value of `--agent` selects."""
    if agent != DEFAULT_AGENT or not connection.has_credentials():
        return agent
    return connection.call(_find_own_agent)


async def use_own_agent(connection: Connection, client: Client, *requests: AgentRequest) -> None:
    """Replace the default agent with the caller's own, without changing the charged quota."""
    unnamed = [request for request in requests if request.agent_id == DEFAULT_AGENT]
    if not (unnamed and connection.has_credentials()):
        return
    agent = await _find_own_agent(client)
    if agent == DEFAULT_AGENT:
        return
    question = access_pb2.CanIRequest(permission="allocate", quota=DEFAULT_AGENT)
    for request in unnamed:
        request.agent_id = agent
        question.pool = getattr(getattr(request, "terms", request), "pool", "")
        # Otherwise the server would derive a new type from the ID, or choose a tenant's quota.
        if not request.agent_type and (await client.access.can_i(question)).allowed:
            request.agent_type = DEFAULT_AGENT


async def send_as_caller(
    connection: Connection,
    client: Client,
    request: AllocateRequest,
    send: Callable[[], Awaitable[Result]],
) -> Result:
    """Apply `use_own_agent`, and send. For a server before 0.6.0, also find a tenant's quota."""
    is_default = request.agent_id == DEFAULT_AGENT
    await use_own_agent(connection, client, request)
    try:
        return await send()
    except Forbidden:
        if request.agent_type or not is_default:
            raise
        request.agent_type = await find_own_quota(client, DEFAULT_AGENT)
        if not request.agent_type:
            raise
    return await send()


async def _find_own_agent(client: Client) -> str:
    # No role, or a release without roles. The request reports it.
    with suppress(Forbidden, ReplicaFailed):
        return default_agent_of((await client.access.who_am_i()).principal)
    return DEFAULT_AGENT
