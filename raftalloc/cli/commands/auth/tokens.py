"""`raftalloc auth token`: bearer tokens."""

import re
import sys
from dataclasses import asdict, replace
from typing import Annotated, Final

import typer

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.cli import output
from raftalloc.cli.arguments import parse_duration
from raftalloc.cli.commands.auth.calls import Principal, change, fetch, fetch_if_allowed
from raftalloc.cli.commands.auth.leftovers import warn_about_holdings
from raftalloc.cli.commands.auth.team_keys import set_up_team
from raftalloc.cli.commands.quota.options import parse_budget_words
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.client.handles.access import issue_token
from raftalloc.errors import InvalidRequest, Rejected, Unauthenticated
from raftalloc.values.numbers import is_id

INPUT_BYTES_MAX: Final = 4_096
_SECRET: Final = re.compile(rb"[!-~]{1,256}")

app = typer.Typer(no_args_is_help=True, help="Issue, list and revoke bearer tokens.")


@app.command("create")
@cluster_command
def create(
    connection: Connection,
    principal: Principal,
    ttl: Annotated[
        str, typer.Option("--ttl", metavar="DURATION", help="Lifetime, at most 366 days.")
    ] = "24h",
    description: Annotated[str, typer.Option(metavar="TEXT", help="The token's purpose.")] = "",
    budget: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND=AMOUNT/PERIOD",
            help="Make a team's key: set this budget on the quota PRINCIPAL, and bind the principal to it. "
            "It must not be able to allocate or call elsewhere. Budgets of other kinds and periods stay. "
            "Repeatable.",
        ),
    ] = None,
    models: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERNS",
            help="Make a team's key as --budget does, and allow it only these models: 'gpt-5*,claude-*'. "
            "This replaces the quota's list, and `any` clears it.",
        ),
    ] = None,
    role: Annotated[
        str,
        typer.Option(
            "--role",
            metavar="ROLE",
            help="With --budget or --models, the role of a new team. Default: caller, which only makes "
            "calls and reads its balance. Use agent for leases too.",
        ),
    ] = "",
) -> None:
    """Issue a token that has a principal's bindings, and print it once.

    Only the token goes to stdout: `RAFTALLOC_TOKEN=$(raftalloc auth token create alice)`.
    """
    ttl_ms = parse_duration(ttl, field="ttl")
    settings: dict[str, object] = {"models": models} if models else {}
    if budget:
        settings["budgets"] = parse_budget_words(budget, field="budget")
    if settings:
        set_up_team(connection, principal, settings, role)
    elif role:
        remedy = "add one of them, or use `raftalloc auth bind`"
        raise InvalidRequest("role", "needs --budget or --models", remedy)
    token = connection.call(lambda client: issue_token(client, principal, ttl_ms, description))
    if connection.as_json:
        output.show_json(asdict(token))
    else:
        print(token.secret)
        text = f"token {token.id} of {principal} expires at {output.format_time(token.expires_ms)}"
        output.print_line(text, note="it cannot be shown again", error=True)
    if not settings and (access := fetch_if_allowed(connection, principal)) and not access.bindings:
        output.print_line(
            f"warning: {principal} has no binding, and a token never gets the default role",
            note=f"run `raftalloc auth bind {principal} --role ROLE`",
            error=True,
        )


@app.command("list")
@read_command
def list_tokens(
    connection: Connection,
    principal: Annotated[str, typer.Option(help="Only this principal.")] = "",
) -> None:
    """List the tokens that have not expired."""
    tokens = fetch(connection, principal).tokens
    if connection.as_json:
        output.show_json({"tokens": [output.message_to_json(each) for each in tokens]})
        return
    rows = (
        (str(each.id), each.principal, output.format_brief_time(each.expires_ms), each.description)
        for each in tokens
    )
    columns = ("id", "principal", "expires", "description")
    output.print_table(output.table("tokens", columns, rows))


@app.command("revoke")
@cluster_command
def revoke(
    connection: Connection,
    token_id: Annotated[
        str,
        typer.Argument(
            metavar="ID",
            help="ID from `auth token list`, or - to read the token itself from standard input.",
        ),
    ],
) -> None:
    """Revoke a token. Its open streams fail from their next message.

    The principal's allocations, reservations and pending requests stay, for its other tokens.
    """
    if token_id == "-":
        identity = _identify(connection, _read_secret())
        number, principal = identity.token_id, identity.principal
    elif is_id(token_id) and int(token_id):
        number = int(token_id)
        access = fetch_if_allowed(connection)
        owners = (each.principal for each in (access.tokens if access else ()) if each.id == number)
        principal = next(owners, "")
    else:  # It may be a secret, so it is not shown.
        remedy = "use an ID from `raftalloc auth token list`, or - with the token on standard input"
        raise InvalidRequest("token_id", "is not an ID", remedy)
    request = pb.RevokeTokenRequest(token_id=number)
    owner = f" of {principal}" if token_id == "-" else ""
    text = f"token {number}{owner} is revoked"
    change(connection, lambda client: client.access.revoke_token(request), text)
    if principal:
        warn_about_holdings(connection, [principal])


def _read_secret() -> str:
    if sys.stdin.isatty():
        content = typer.prompt("token", hide_input=True, err=True).encode(errors="replace")
    else:
        content = sys.stdin.buffer.read(INPUT_BYTES_MAX + 1)
    if len(content) > INPUT_BYTES_MAX or not _SECRET.fullmatch(content.strip()):
        raise InvalidRequest("standard input", "is not one token", "send only the token")
    return str(content.strip().decode())


def _identify(connection: Connection, secret: str) -> pb.WhoAmIResponse:
    """Ask the cluster whose token this is, with the token as the credential."""
    try:
        return replace(connection, token=secret).call(lambda client: client.access.who_am_i())
    except Unauthenticated:
        connection.call(lambda client: client.access.who_am_i())  # The certificate may be at fault.
        message = "this token is unknown, expired or already revoked"
        remedy = "check that it is complete, and that this is its cluster"
        raise Rejected("UNKNOWN_TOKEN", message, remedy=remedy) from None
