"""Warn about a reservation's quota names that may be misspelt."""

from contextlib import suppress
from typing import TYPE_CHECKING

from raftalloc.agent.registration import may_view
from raftalloc.cli import output
from raftalloc.errors import RaftallocError
from raftalloc.values.keywords import suggest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client


def warn_about_unknown_quotas(connection: Connection, names: Sequence[str]) -> None:
    """Warn on stderr about each name that no configured quota has. Empty names are skipped."""
    given = [name for name in dict.fromkeys(names) if name]
    defined = connection.call(_list_defined) if given else []
    for name in given:
        if defined and name not in defined:
            output.print_line(
                f"warning: no quota {name} is defined, so this applies only to agents of exactly that type",
                note=suggest(name, defined).strip(),
                error=True,
            )


async def _list_defined(client: Client) -> list[str]:
    """Return nothing after a failure, which must not hide that the reservation is booked."""
    with suppress(RaftallocError):
        if await may_view(client):
            listed = await client.quotas.list_quotas()
            return [each.agent_type for each in listed.quotas if not each.implicit]
    return []
