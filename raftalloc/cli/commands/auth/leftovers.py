"""Warn of what outlives a principal or its token: the work that it holds, and its certificates."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import access_pb2, allocator_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.auth.calls import fetch
from raftalloc.errors import ConfigError, RaftallocError

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client

IDS_SHOWN_MAX: Final = 10


def warn_about_removed(
    connection: Connection, principals: Collection[str], *, is_suspension: bool = False
) -> None:
    """Name what is left of those `principals` that have no binding any more."""

    async def find_removed(client: Client) -> list[str]:
        requests = (access_pb2.WhoAmIRequest(principal=each) for each in sorted(principals))
        return [
            each.principal for each in requests if not (await client.access.who_am_i(each)).grants
        ]

    with suppress(RaftallocError):  # The change is made, so it must not fail here.
        if principals and (removed := connection.call(find_removed)):
            warn_about_holdings(connection, removed)
            if not is_suspension:
                _warn_about_certificates(connection, removed)


def warn_about_holdings(connection: Connection, principals: Collection[str]) -> None:
    """Name their allocations, pending requests and reservations, and the command that ends them."""
    # The change is made, so it must not fail here: the caller may lack `view`, or have revoked itself.
    with suppress(RaftallocError):
        for principal, noun, ids in connection.call(
            lambda client: _find_holdings(client, principals)
        ):
            shown = ", ".join(map(str, ids[:IDS_SHOWN_MAX]))
            if len(ids) > IDS_SHOWN_MAX:
                shown += f" and {len(ids) - IDS_SHOWN_MAX:,} more"
            warning = f"warning: {principal} still has {output.pluralize(len(ids), noun)}: {shown}"
            command = (
                f"raftalloc allocation terminate {'ID' if ids[1:] else ids[0]} --reason revoked"
            )
            remedy = f"to end {'one' if ids[1:] else 'it'}, run `{command}`"
            output.print_line(warning, note=remedy, error=True)


async def _find_holdings(
    client: Client, principals: Collection[str]
) -> list[tuple[str, str, list[int]]]:
    """Return each principal's IDs, by the noun for them."""
    reservations = (await client.reservations.list()).reservations
    found = []
    for principal in principals:
        request = allocator_pb2.ListRequest(principal=principal)
        listed = [each async for each in client.allocator.list_all(request)]
        by_noun = {
            "allocation": [each.id for each in listed if each.state != each.STATE_WAITING],
            "pending request": [each.id for each in listed if each.state == each.STATE_WAITING],
            "reservation": [each.id for each in reservations if each.principal == principal],
        }
        found += [(principal, noun, ids) for noun, ids in by_noun.items() if ids]
    return found


def _warn_about_certificates(connection: Connection, principals: Collection[str]) -> None:
    """Name their valid certificates, which work again if a name is reused.

    The cluster has no list of certificates, so only those beside the CA's certificate can be named.
    """
    tls = connection.tls()
    if tls is None:
        return
    with suppress(ConfigError):
        certificates = _find_certificates(Path(tls.ca).parent, principals)
        if not certificates:
            return
        revoked = {each.serial for each in fetch(connection).revoked_certificates}
        for principal, path, serial in certificates:
            if serial not in revoked:
                warning = f"warning: {path} works again if {principal} gets a new binding"
                remedy = f"revoke it with `raftalloc auth revoke {serial}`"
                output.print_line(warning, note=remedy, error=True)


def _find_certificates(directory: Path, principals: Collection[str]) -> list[tuple[str, str, str]]:
    """Return the principal, path and serial number of their unexpired certificates."""
    # These are slow to import.
    from raftalloc.security.authority import CertificateAuthority
    from raftalloc.security.expiry import system_time_s
    from raftalloc.security.names import CLIENT

    now_s = system_time_s()
    authority = CertificateAuthority(directory, "", now_s)  # A listing needs no cluster ID.
    return [
        (owner.name, path, info.serial)
        for path, info in authority.list_certificates()
        if (owner := info.identity) and owner.role == CLIENT and owner.name in principals
        if info.not_after_s > now_s
    ]
