"""The calls that several `auth` commands make."""

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import access_pb2
from raftalloc.cli import output
from raftalloc.cli.suggestions import closest_quota_names
from raftalloc.core.model.cluster.access import describe_scope
from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client

Principal = Annotated[
    str,
    typer.Argument(metavar="PRINCIPAL", help="The name in a client certificate or of a token."),
]


def change(
    connection: Connection,
    operation: Callable[[Client], Awaitable[access_pb2.AccessChangeResponse]],
    text: str,
) -> None:
    """Make a change and print `text`."""
    response = connection.call(operation)
    connection.show(response, lambda: output.print_line(text, note=f"index {response.index}"))


def fetch(connection: Connection, principal: str = "") -> access_pb2.ListAccessResponse:
    request = access_pb2.ListAccessRequest(principal=principal)
    return connection.call(lambda client: client.access.list_access(request))


def fetch_if_allowed(
    connection: Connection, principal: str = ""
) -> access_pb2.ListAccessResponse | None:
    """Like `fetch`, but return None for a custom role that manages access without `audit`."""
    try:
        return fetch(connection, principal)
    except Forbidden:
        return None


def describe_binding(binding: access_pb2.Binding) -> str:
    """Return `agent`, or `agent for quota team`."""
    if binding.quota or binding.pool:
        return f"{binding.role} for {describe_scope(binding.quota, binding.pool)}"
    return binding.role


def warn_about_unknown_scope(connection: Connection, quota: str, pool: str) -> None:
    for warning, hint in connection.call(lambda client: _check_scope(client, quota, pool)):
        output.print_line(f"warning: {warning}", note=hint, error=True)


async def _check_scope(client: Client, quota: str, pool: str) -> list[tuple[str, str]]:
    """Return (warning, hint) for each part of a scope that may be a typo."""
    warnings = []
    with suppress(Forbidden):  # A custom role may manage access without seeing quotas.
        listed = await client.quotas.list_quotas()
        if quota and quota not in (each.agent_type for each in listed.quotas):
            closest = (await closest_quota_names(client, [quota])).get(quota)
            hint = f'did you mean "{closest}"?' if closest else ""
            warnings.append((f"quota {quota} does not exist yet", hint))
        if pool and pool not in (
            each.spec.name for each in (await client.pools.list_pools()).pools
        ):
            warnings.append((f"pool {pool} does not exist yet", ""))
    return warnings
