"""Give each invited principal its own default agent, so that people who share a quota take turns."""

from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import access_pb2
from raftalloc.core.model.default_agents import CLI_AGENT
from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest, ListRequest
    from raftalloc.api.v1.quotas_pb2 import DelegateBudgetRequest
    from raftalloc.api.v1.reservations_pb2 import ReserveRequest
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client

    AgentRequest = AllocateRequest | DelegateBudgetRequest | ReserveRequest

DEFAULT_AGENT: Final = CLI_AGENT
_OWNER: Final = "local"


def default_agent_of(principal: str) -> str:
    return DEFAULT_AGENT if principal in ("", _OWNER) else f"{DEFAULT_AGENT}-{principal}"


def resolve_agent(connection: Connection, agent: str) -> str:
    """Return the agent ID that a value of `--agent` selects."""
    if agent != DEFAULT_AGENT or not connection.has_credentials():
        return agent
    return connection.call(_find_own_agent)


async def list_selected(
    connection: Connection, client: Client, query: ListRequest
) -> AsyncIterator[Allocation]:
    """List allocations by ID. The default agent stands for the caller's own."""
    if query.agent_id == DEFAULT_AGENT and connection.has_credentials():
        query = copy(query)
        query.agent_id = await _find_own_agent(client)
    async for each in client.allocator.list_all(query):
        yield each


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
        question.pool = getattr(getattr(request, "terms", request), "pool", "")
        # Otherwise the server would derive a new type from the ID, or choose a tenant's quota.
        if not request.agent_type and (await client.access.can_i(question)).allowed:
            request.agent_type = DEFAULT_AGENT
        request.agent_id = agent  # Last, so that a failed call can be repeated.


async def _find_own_agent(client: Client) -> str:
    with suppress(Forbidden):  # The caller has no role, which the request reports.
        identity = await client.access.who_am_i()
        # An invitation binds a role. The configuration's principals are the owner's own.
        if any(grant.source == "binding" for grant in identity.grants):
            return default_agent_of(identity.principal)
    return DEFAULT_AGENT
