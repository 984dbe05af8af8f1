"""`raftalloc connect` and `raftalloc disconnect`: save and forget the user's connection."""

import asyncio
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.agent.offer import check_existing_offer, offering
from raftalloc.agent.registration import register_this_machine
from raftalloc.cli import output
from raftalloc.cli.commands.auth.calls import describe_binding
from raftalloc.cli.connection import TIMEOUT_SECONDS, Timeout, local_command
from raftalloc.client.client import Client
from raftalloc.config import user
from raftalloc.config.discovery import find_cluster
from raftalloc.config.invitation import Invitation, read_invitation
from raftalloc.core.model.cluster.access import REGISTER_NODES
from raftalloc.errors import ConfigError, Forbidden, Unavailable
from raftalloc.security.expiry import check_pem_dates, system_time_s

if TYPE_CHECKING:
    from raftalloc.security.files import TlsFiles


class Unreachable(Unavailable):
    """No replica of the invitation's cluster answered."""

    remedy = (
        "check that the cluster is running with --listen and that no firewall blocks its ports; "
        "if its address or CA has changed, ask for a new invitation"
    )


@local_command
def connect(
    as_json: bool,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A file from `raftalloc invite`.")],
    register: Annotated[
        bool,
        typer.Option(
            "--register", help="Also register this machine as a node, without heartbeats."
        ),
    ] = False,
    timeout: Timeout = TIMEOUT_SECONDS,
) -> None:
    """Join a cluster with an invitation, and save the connection.

    Your commands and Python programs then use that cluster from any directory.
    It replaces any earlier connection, but only if the cluster accepts it.
    """
    invitation = read_invitation(file)
    if problem := check_pem_dates(invitation.pem.certificate, system_time_s()):
        raise ConfigError(
            f"{file}: {problem}; ask for a new invitation, or correct this machine's clock"
        )
    previous = None
    with suppress(ConfigError):  # Connecting again repairs a damaged connection.
        previous = user.load_saved_connection()
    user.check_writable()
    with tempfile.TemporaryDirectory() as directory:
        tls = user.write_credentials(Path(directory), invitation.pem)
        old_endpoints = previous.endpoints if previous else ()
        roles, node_id = asyncio.run(
            _join(invitation, tls, timeout, old_endpoints, register=register)
        )
    endpoints = tuple(invitation.endpoints)
    is_same_cluster = previous is not None and previous.endpoints == endpoints
    earlier_node_id = previous.node_id if previous and is_same_cluster else ""
    saved = user.SavedConnection(endpoints, invitation.principal, node_id or earlier_node_id)
    user.save_connection(saved, invitation.pem)
    _report(invitation, roles, node_id, as_json=as_json)
    if previous and previous.directory != saved.directory:
        replaced = f"{previous.principal} at {', '.join(previous.endpoints)}"
        output.print_line(f"replaced the connection of {replaced}", error=True)
    if file.stat().st_mode & 0o044:
        warning = f"warning: other users may be able to read the key in {file}"
        output.print_line(warning, note="delete the file; it is no longer needed", error=True)
    _warn_if_overridden(endpoints)


@local_command
def disconnect(as_json: bool) -> None:
    """Delete your saved connection and its key.

    The cluster keeps the principal's roles, allocations and node.
    """
    existed = user.forget_connection()
    if as_json:
        output.show_json({"disconnected": existed})
    else:
        output.print_line("disconnected" if existed else "no connection is saved")


async def _join(
    invitation: Invitation,
    tls: TlsFiles,
    timeout: float,
    old_endpoints: tuple[str, ...],
    *,
    register: bool,
) -> tuple[list[str], str]:
    """Return the roles that the cluster grants, and the ID of the registered node or ""."""
    name = invitation.principal
    async with Client(invitation.endpoints, tls=tls, timeout=timeout, token="") as client:
        try:
            grants = (await client.access.who_am_i()).grants
        except Unavailable as error:
            raise Unreachable(str(error)) from error
        if not grants:
            raise Forbidden(f"{name} no longer has a role; ask for a new invitation")
        if register and not any(REGISTER_NODES in each.permissions for each in grants):
            raise Forbidden(
                f"{name} may not register a node; omit --register, "
                "or ask for an invitation with --role node"
            )
        await check_existing_offer(client, old_endpoints)
        node_id = ""
        try:
            if register:
                async with offering(client, old_endpoints):
                    node_id = await register_this_machine(client)
        except Forbidden as error:
            raise Forbidden(f"{error}; to connect without a node, omit --register") from error
    return [describe_binding(each.binding) for each in grants], node_id


def _report(invitation: Invitation, roles: list[str], node_id: str, *, as_json: bool) -> None:
    if as_json:
        record: output.JsonValue = {
            "cluster_id": invitation.cluster_id,
            "endpoints": invitation.endpoints,
            "principal": invitation.principal,
            "roles": roles,
            "expires": invitation.expires,
            "node_id": node_id,
            "path": str(user.connection_path()),
        }
        output.show_json(record)
        return
    output.print_line(
        f"connected to {', '.join(invitation.endpoints)} as {invitation.principal}",
        note=f"{' and '.join(roles)}, until {invitation.expires}",
    )
    if node_id:
        note = "run `raftalloc agent` so that the cluster notices if it fails"
        output.print_line(f"registered this machine as node {node_id}", note=note)


def _warn_if_overridden(saved: tuple[str, ...]) -> None:
    found = find_cluster()
    if found and found.endpoints != saved:
        warning = f"warning: here, commands and programs still use {found.source}"
        output.print_line(warning, error=True)
    for name in sorted(os.environ):
        if name.startswith("RAFTALLOC_TLS_") or name == "RAFTALLOC_TOKEN":
            output.print_line(f"warning: {name} overrides the saved credentials", error=True)
