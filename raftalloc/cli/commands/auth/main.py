"""The `auth` commands for bindings, limits and the caller's own rights."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.api.v1 import types_pb2
from raftalloc.cli import output
from raftalloc.cli.arguments import Priority
from raftalloc.cli.commands.auth import roles, tokens
from raftalloc.cli.commands.auth.calls import Principal, change, fetch, warn_about_unknown_scope
from raftalloc.cli.commands.auth.leftovers import warn_about_removed
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.config.invitation import is_invitation, read_invitation
from raftalloc.core.model.cluster.access import describe_scope
from raftalloc.errors import InvalidRequest
from raftalloc.values.settings import PRINCIPAL_LIMIT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable


app = typer.Typer(no_args_is_help=True, help="Manage roles, bindings, tokens and revocation.")
app.add_typer(roles.app, name="role")
app.add_typer(tokens.app, name="token")

LIMITS: Final = ("sessions", "keys", "pending", "watchers", "calls_per_second")
CERTIFICATE_BYTES_MAX: Final = 1 << 20
Quota = Annotated[
    str, typer.Option("--scope", "--quota", metavar="QUOTA", help="A quota and its descendants.")
]
Pool = Annotated[str, typer.Option("--pool", metavar="POOL", help="A pool.")]


def _limit(text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(min=0, max=PRINCIPAL_LIMIT_MAX, help=text)
    return option


@app.command("bind")
@cluster_command
def bind(
    connection: Connection,
    principal: Principal,
    role: Annotated[
        str,
        typer.Option(
            "--role",
            metavar="ROLE",
            help="admin, operator, quota-admin, agent, caller, node, auditor, viewer or a custom role.",
        ),
    ],
    quota: Quota = "",
    pool: Pool = "",
    max_priority: Annotated[
        Priority | None,
        typer.Option(
            case_sensitive=False,
            help="Priority ceiling. Default: critical for admin and operator, otherwise high.",
        ),
    ] = None,
) -> None:
    """Give a principal a role, for the whole cluster or within a quota or pool.

    A principal that has had a binding never gets the default role again.
    """
    binding = pb.Binding(principal=principal, role=role, quota=quota, pool=pool)
    if max_priority is not None:
        binding.max_priority = max_priority.message
    request = pb.BindRequest(binding=binding)
    text = f"{principal} has the role {role} for {describe_scope(binding.quota, binding.pool)}"
    change(connection, lambda client: client.access.bind(request), text)
    warn_about_unknown_scope(connection, quota, pool)


@app.command("unbind")
@cluster_command
def unbind(
    connection: Connection,
    principal: Principal,
    role: Annotated[str, typer.Option("--role", metavar="ROLE", help="Only this role.")] = "",
    quota: Quota = "",
    pool: Pool = "",
    keep_tokens: Annotated[
        bool,
        typer.Option(
            "--keep-tokens",
            help="Only suspend: keep pending requests, and tokens, which work again with a new binding.",
        ),
    ] = False,
) -> None:
    """Remove a principal's bindings: all of them, or those that match the options.

    Removing the last binding also revokes the principal's tokens and cancels its pending requests.
    Its allocations and reservations stay, and are listed.
    """
    request = pb.UnbindRequest(
        principal=principal, role=role, quota=quota, pool=pool, keep_tokens=keep_tokens
    )
    response = connection.call(lambda client: client.access.unbind(request))
    bindings = output.pluralize(response.changed_count, "binding")
    revoked = output.pluralize(response.revoked_token_count, "token")
    line = f"removed {bindings} of {principal}, and revoked {revoked}"
    if response.cancelled_request_count:
        line += (
            f"; cancelled {output.pluralize(response.cancelled_request_count, 'pending request')}"
        )
    connection.show(response, lambda: output.print_line(line, note=f"index {response.index}"))
    warn_about_removed(connection, [principal], is_suspension=keep_tokens)


@app.command("list")
@read_command
def list_bindings(
    connection: Connection,
    principal: Annotated[str, typer.Option(help="Only this principal.")] = "",
) -> None:
    """List bindings, limits, revoked certificates and the default role."""
    response = fetch(connection, principal)
    connection.show(response, lambda: _print_access(response))


def _print_access(response: pb.ListAccessResponse) -> None:
    rows = ((each.principal, *_binding_cells(each)) for each in response.bindings)
    output.print_table(
        output.table("bindings", ("principal", "role", "scope", "max priority"), rows)
    )
    if response.limits:
        _print_limits(response.limits)
    if response.revoked_certificates:
        revoked = ((each.serial, each.reason) for each in response.revoked_certificates)
        output.print_table(output.table("revoked certificates", ("serial", "reason"), revoked))
    output.print_line(f"default role: {response.default_role}")


def _print_limits(limits: Iterable[pb.PrincipalLimits]) -> None:
    columns = ("principal", *(name.replace("_", " ") for name in LIMITS))
    rows = ((each.principal, *(str(getattr(each, n) or "-") for n in LIMITS)) for each in limits)
    output.print_table(output.table("limits", columns, rows))


@app.command("whoami")
@read_command
def whoami(connection: Connection) -> None:
    """Show your principal, token ID, roles and permissions."""
    response = connection.call(lambda client: client.access.who_am_i())
    connection.show(response, lambda: _print_identity(response))


def _print_identity(response: pb.WhoAmIResponse) -> None:
    method = response.authenticated_by
    if response.token_id:
        method += f" {response.token_id}"
    output.print_line(response.principal, note="no TLS" if method == "none" else f"by {method}")
    if not response.grants:
        note = f"an administrator can run `raftalloc auth bind {response.principal} --role ROLE`"
        output.print_line("no roles", note=note)
        return
    rows = (
        (*_binding_cells(each.binding), each.source, ", ".join(each.permissions))
        for each in response.grants
    )
    columns = ("role", "scope", "max priority", "source", "permissions")
    output.print_table(output.table("roles", columns, rows))
    if response.HasField("limits"):
        _print_limits([response.limits])


@app.command("can-i")
@read_command
def can_i(
    connection: Connection,
    permission: Annotated[
        str, typer.Argument(metavar="PERMISSION", help="Such as allocate or manage-quotas.")
    ],
    quota: Quota = "",
    pool: Pool = "",
    priority: Annotated[
        Priority | None, typer.Option(case_sensitive=False, help="The priority to request.")
    ] = None,
) -> None:
    """Check one of your permissions. Exits with 0 for yes and 1 for no."""
    request = pb.CanIRequest(permission=permission, quota=quota, pool=pool)
    if priority is not None:
        request.priority = priority.message
    response = connection.call(lambda client: client.access.can_i(request))
    answer = "yes" if response.allowed else "no"
    connection.show(response, lambda: output.print_line(answer, note=response.reason))
    if not response.allowed:
        raise typer.Exit(int(output.Exit.FAILURE))


@app.command("default-role")
@cluster_command
def default_role(
    connection: Connection,
    role: Annotated[
        str, typer.Argument(metavar="ROLE", help="A role or `none`. Omit it to see the setting.")
    ] = "",
) -> None:
    """Show or set the role of certificates whose principal has never had a binding."""
    if role:
        request = pb.SetDefaultRoleRequest(role=role)
        text = f"the default role is {role}"
        change(connection, lambda client: client.access.set_default_role(request), text)
        return
    current = fetch(connection)
    if connection.as_json:
        output.show_json({"default_role": current.default_role})
    else:
        output.print_line(current.default_role)


@app.command("revoke")
@cluster_command
def revoke(
    connection: Connection,
    certificate: Annotated[
        str,
        typer.Argument(
            metavar="CERTIFICATE",
            help="A PEM file, an invitation, or a serial number from `certs show`.",
        ),
    ],
    reason: Annotated[str, typer.Option(help="Explanation for the audit trail.")] = "",
) -> None:
    """Revoke a certificate for good. Its open connections fail from their next message."""
    serial = _read_serial(Path(certificate)) if set(certificate) & set("./") else certificate
    request = pb.RevokeCertificateRequest(serial=serial, reason=reason)
    text = f"certificate {serial} is revoked"
    change(connection, lambda client: client.access.revoke_certificate(request), text)


def _read_serial(path: Path) -> str:
    from raftalloc.security.serials import read_serial_and_expiry

    with path.open("rb") as file:
        content = file.read(CERTIFICATE_BYTES_MAX)
    if is_invitation(content):
        content = read_invitation(path).pem.certificate
    try:
        return read_serial_and_expiry(content)[0]
    except ValueError as error:
        remedy = "name the client's certificate, such as certs/client-alice.pem"
        raise InvalidRequest(str(path), "is not a PEM certificate", remedy) from error


@app.command("limit")
@cluster_command
def limit(
    connection: Connection,
    principal: Principal,
    sessions: Annotated[int | None, _limit("Open sessions; each client has one.")] = None,
    keys: Annotated[int | None, _limit("Idempotency keys used in the last day.")] = None,
    pending: Annotated[int | None, _limit("Pending requests.")] = None,
    watchers: Annotated[
        int | None, _limit("Open event streams, and likewise long polls, on each replica.")
    ] = None,
    calls_per_second: Annotated[int | None, _limit("Calls served by each replica.")] = None,
) -> None:
    """Change the given limits of a principal, keeping the others. 0 removes a limit."""
    values = zip(LIMITS, (sessions, keys, pending, watchers, calls_per_second), strict=True)
    given = {name: value for name, value in values if value is not None}
    if not given:
        raise InvalidRequest("", "no limit to change", "see `raftalloc auth limit --help`")
    current = fetch(connection, principal).limits
    limits = current[0] if current else pb.PrincipalLimits(principal=principal)
    require_known_settings(f"principal {principal}", limits)
    for name, value in given.items():
        setattr(limits, name, value)
    request = pb.SetPrincipalLimitsRequest(limits=limits)
    text = f"the limits of {principal} are set"
    change(connection, lambda client: client.access.set_principal_limits(request), text)


def _binding_cells(binding: pb.Binding) -> tuple[str, str, str]:
    priority = types_pb2.Priority.Name(binding.max_priority).removeprefix("PRIORITY_")
    return binding.role, describe_scope(binding.quota, binding.pool), priority
