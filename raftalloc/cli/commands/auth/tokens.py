"""`raftalloc auth token`: bearer tokens."""

from dataclasses import asdict
from itertools import count
from typing import Annotated

import typer

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.cli.arguments import parse_duration
from raftalloc.cli.commands.auth.calls import Principal, change, fetch
from raftalloc.cli.commands.quota.budget_changes import warn_about_budgets
from raftalloc.cli.commands.quota.options import parse_budget_words
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.client.handles.access import issue_token
from raftalloc.client.handles.budget_names import check_budget_names
from raftalloc.client.model.budgets import format_budgets
from raftalloc.client.model.model_lists import format_models
from raftalloc.client.model.quota_diff import diff_quotas
from raftalloc.client.model.quotas import definition_from_usage
from raftalloc.client.stubs import quotas
from raftalloc.core.model.cluster.access import ALLOCATE, RESERVE, describe_scope
from raftalloc.errors import Forbidden, InvalidRequest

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
            help="Make a team's key: set this budget on the quota PRINCIPAL, and bind the principal to it "
            "as an agent. It must not be able to allocate elsewhere. Budgets of other kinds and periods stay. "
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
) -> None:
    """Issue a token that has a principal's bindings, and print it once.

    Only the token goes to stdout: `RAFTALLOC_TOKEN=$(raftalloc auth token create alice)`.
    """
    ttl_ms = parse_duration(ttl, field="ttl")
    settings: dict[str, object] = {"models": models} if models else {}
    if budget:
        settings["budgets"] = parse_budget_words(budget, field="budget")
    if settings:
        _set_up_team(connection, principal, settings)
    token = connection.call(lambda client: issue_token(client, principal, ttl_ms, description))
    if connection.as_json:
        output.show_json(asdict(token))
    else:
        print(token.secret)
        text = f"token {token.id} of {principal} expires at {output.format_time(token.expires_ms)}"
        output.print_line(text, note="it cannot be shown again", error=True)
    if not settings and (access := _read_access(connection, principal)) and not access.bindings:
        output.print_line(
            f"warning: {principal} has no binding, and a token never gets the default role",
            note=f"run `raftalloc auth bind {principal} --role ROLE`",
            error=True,
        )


def _read_access(connection: Connection, principal: str) -> pb.ListAccessResponse | None:
    """Return a principal's bindings, or None if the caller may not read them."""
    try:
        return fetch(connection, principal)
    except Forbidden:  # A custom role may manage access without `audit`.
        return None


def _read_grants(connection: Connection, principal: str) -> list[pb.Grant]:
    """Return the rights of a principal's tokens. Unlike `fetch`, this does not need `audit`."""
    request = pb.WhoAmIRequest(principal=principal)
    return list(connection.call(lambda client: client.access.who_am_i(request)).grants)


def _set_up_team(connection: Connection, name: str, settings: dict[str, object]) -> None:
    grants = _read_grants(connection, name)
    _require_no_other_payer(connection, name, grants)
    bindings = (each.binding for each in grants)
    # Binding again would reset the priority ceiling.
    is_bound = any((each.role, each.quota, each.pool) == ("agent", name, "") for each in bindings)
    response, known = connection.call(
        lambda client: quotas.edit_quota(client.quotas, name, settings)
    )
    quota = definition_from_usage(response.quota, name)
    if not is_bound:
        request = pb.BindRequest(binding=pb.Binding(principal=name, role="agent", quota=name))
        connection.call(lambda client: client.access.bind(request))
    output.print_line(f"quota {name}: {_describe_change(quota, known)}", error=True)
    warn_about_budgets(connection, known, response.quota)
    misspelt = connection.call(lambda client: check_budget_names(client, [quota]))
    for warning in (*response.budget_warnings, *misspelt):
        output.print_line(f"warning: {warning}", error=True)


def _require_no_other_payer(connection: Connection, name: str, grants: list[pb.Grant]) -> None:
    """Raise InvalidRequest if a principal can charge a quota other than its own, as its new key then could."""
    for grant in grants:
        binding = grant.binding
        if {ALLOCATE, RESERVE} & {*grant.permissions} and binding.quota != name:
            raise InvalidRequest(
                "principal",
                f"{name} has the role {binding.role} for {describe_scope(binding.quota, binding.pool)}, "
                "where the key would have no budget or list of models; nothing was changed",
                f"give the key a new name, such as {_suggest_name(connection, name)}",
            )


def _suggest_name(connection: Connection, name: str) -> str:
    access = _read_access(connection, "")
    former = set(access.former_principals if access else ())
    names = (f"{name}-key{number if number > 1 else ''}" for number in count(1))
    return next(each for each in names if each not in former and not _read_grants(connection, each))


def _describe_change(quota: quotas_pb2.QuotaNode, known: quotas_pb2.QuotaUsage | None) -> str:
    if known is None or known.implicit:
        budgets = format_budgets(quota.allowance.budgets).items()
        parts = ["created", *(f"budget {kind} {text}" for kind, text in budgets)]
        if quota.allowance.models:
            parts.append(f"models {format_models(quota.allowance.models)}")
        return ", ".join(parts)
    rows = diff_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]), {quota.name: known})
    changes = [
        f"{setting} {'none' if old == '-' else old} -> {'none' if new == '-' else new}"
        for _, setting, old, new in rows
    ]
    return ", ".join(changes) or "unchanged"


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
        int, typer.Argument(metavar="ID", min=1, max=1 << 62, help="ID from `auth token list`.")
    ],
) -> None:
    """Revoke a token. Its open streams fail from their next message."""
    request = pb.RevokeTokenRequest(token_id=token_id)
    text = f"token {token_id} is revoked"
    change(connection, lambda client: client.access.revoke_token(request), text)
