"""The calls that several `auth` commands make."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.api.v1 import access_pb2
from raftalloc.cli import output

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
    """Make a change and print `text`, in which `{count}` is the number of bindings changed."""
    response = connection.call(operation)
    line = text.replace("{count}", output.pluralize(response.changed_count, "binding"))
    connection.show(response, lambda: output.print_line(line, note=f"index {response.index}"))


def fetch(connection: Connection, principal: str = "") -> access_pb2.ListAccessResponse:
    request = access_pb2.ListAccessRequest(principal=principal)
    return connection.call(lambda client: client.access.list_access(request))
