"""`raftalloc invite`: bind a principal's roles, and put its credentials in one file."""

import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.cli import output
from raftalloc.cli.arguments import output_file
from raftalloc.cli.commands.auth.calls import describe_binding, fetch, warn_about_unknown_scope
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config import load_config
from raftalloc.config.invitation import Invitation
from raftalloc.errors import ConfigError, InvalidRequest
from raftalloc.security.authority import CA_DAYS, LEAF_DAYS, LOCAL_CLIENT, CertificateAuthority
from raftalloc.security.expiry import format_date, system_time_s
from raftalloc.security.names import is_loopback, is_valid_name

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import TextIO

    from raftalloc.client.client import Client
    from raftalloc.config import Config

_NODE_ROLE: Final = "node"


@cluster_command
def invite(
    connection: Connection,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="The principal: a user's or a machine's name.")
    ],
    role: Annotated[
        list[str],
        typer.Option(
            "--role",
            metavar="ROLE",
            help="agent to use resources, node to offer a machine, or any other role; repeatable.",
        ),
    ],
    scope: Annotated[
        str,
        typer.Option(
            metavar="QUOTA", help="Confine every role but node to a quota and its descendants."
        ),
    ] = "",
    file: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            parser=output_file,
            help="A new file. Default: NAME.invite.",
        ),
    ] = None,
    days: Annotated[
        int, typer.Option(min=1, max=CA_DAYS, help="Days until the access expires.")
    ] = LEAF_DAYS,
) -> None:
    """Write a file with which a user or machine can join the cluster.

    Run it where the CA key is. The file is a secret: it holds a client key, and
    works until it expires or `raftalloc auth revoke FILE` revokes it. To renew
    access, invite the same name with the same roles again.
    """
    config = _find_config(connection)
    _check_name(name, config)
    # A binding to a quota covers no node.
    bindings = [
        pb.Binding(principal=name, role=each, quota="" if each == _NODE_ROLE else scope)
        for each in dict.fromkeys(role)
    ]
    if scope and not any(each.quota for each in bindings):
        raise InvalidRequest("scope", "does not apply to the role node", "add --role agent")
    authority = CertificateAuthority(config.tls.directory, config.cluster_id, system_time_s())
    pem, certificate = authority.sign_client(name, days=days)
    invitation = Invitation(
        cluster_id=config.cluster_id,
        principal=name,
        roles=list(map(describe_binding, bindings)),
        expires=format_date(certificate.not_after_s),
        endpoints=list(config.endpoints()),
        ca=pem.ca.decode(),
        certificate=pem.certificate.decode(),
        key=pem.key.decode(),
    )
    missing = _find_missing(bindings, fetch(connection, name))
    path = file or Path(f"{name}.invite")
    with _create_private(path) as stream:
        # Bind first: a certificate without a binding would get the default role.
        connection.call(lambda client: _bind_all(client, missing))
        authority.keep_copy(f"invited-{name}-{certificate.serial[:8]}", pem.certificate)
        stream.write(invitation.encode())
    _report(invitation, path, certificate.serial, as_json=connection.as_json)
    if scope:
        warn_about_unknown_scope(connection, scope, "")
    if all(is_loopback(each.grpc.host) for each in config.replicas):
        output.print_line(
            "only users of this machine can reach the cluster",
            note="for other machines, restart it with `raftalloc up --listen HOST` and invite again",
            error=True,
        )


def _find_config(connection: Connection) -> Config:
    """Return the configuration of the connection's cluster, which locates its CA."""
    config = connection.config
    is_started_here = connection.source.kind in ("local", "running")
    if is_started_here and (cluster := LocalCluster.find(Path(connection.source.path))):
        config = load_config(cluster.config.path)
    if config is None:
        connection.tls()  # Raises if there are several clusters to choose from.
        raise ConfigError(
            f"an invitation needs the cluster's CA key, but the connection is {connection.source}; "
            "run this beside a cluster from `raftalloc up`, or pass --config"
        )
    if config.tls.mode == "off":
        raise ConfigError(f'{config.path}: an invitation needs TLS; set [tls] mode = "mutual"')
    return config


def _check_name(name: str, config: Config) -> None:
    if not is_valid_name(name):
        remedy = "use up to 64 letters, digits, '.', '-' and '_'"
        raise InvalidRequest("NAME", f"{name!r:.80} is not a valid name", remedy)
    roles = config.roles
    privileged = f"{LOCAL_CLIENT},{roles.admin},{roles.operator},{roles.non_preemptible}"
    if name in privileged.replace(",", " ").split():
        problem = f"{name} has rights from the configuration, which the invitation would include"
        raise InvalidRequest("NAME", problem, "choose another name")


def _find_missing(wanted: list[pb.Binding], access: pb.ListAccessResponse) -> list[pb.Binding]:
    """Return the bindings to add. Raises InvalidRequest unless the result is exactly `wanted`."""
    roles = [each.name for each in access.roles]
    for binding in wanted:
        if binding.role not in roles:
            problem = f"{binding.role!r:.80} is not a role"
            raise InvalidRequest("role", problem, f"use one of: {', '.join(roles[:20])}")
    existing = set(map(describe_binding, access.bindings))
    if others := sorted(existing - set(map(describe_binding, wanted))):
        name = wanted[0].principal
        raise InvalidRequest(
            "NAME",
            f"{name} also has the role {' and '.join(others)}, which the invitation would include",
            f"choose another name, or run `raftalloc auth unbind {name}` first",
        )
    return [each for each in wanted if describe_binding(each) not in existing]


async def _bind_all(client: Client, bindings: list[pb.Binding]) -> None:
    # The scoped ones go first, so that an invalid scope changes nothing.
    for binding in sorted(bindings, key=lambda each: not each.quota):
        await client.access.bind(pb.BindRequest(binding=binding))


@contextmanager
def _create_private(path: Path) -> Iterator[TextIO]:
    """Create a file that only its owner can read, and delete it if the block fails."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise InvalidRequest("file", f"{path} exists", "delete it, or name another file") from None
    try:
        with open(descriptor, "w", encoding="utf-8") as stream:
            yield stream
    except BaseException:
        path.unlink()
        raise


def _report(invitation: Invitation, path: Path, serial: str, *, as_json: bool) -> None:
    if as_json:
        record: output.JsonValue = {
            "path": str(path),
            "principal": invitation.principal,
            "roles": invitation.roles,
            "expires": invitation.expires,
            "serial": serial,
            "endpoints": invitation.endpoints,
        }
        output.show_json(record)
        return
    output.print_line(
        f"invited {invitation.principal} as {' and '.join(invitation.roles)}",
        note=f"until {invitation.expires}",
    )
    register = " --register" if _NODE_ROLE in invitation.roles else ""
    output.print_line(f"copy {path} privately, then run: raftalloc connect {path.name}{register}")
    output.print_line(f"to revoke it: raftalloc auth revoke {serial}")
