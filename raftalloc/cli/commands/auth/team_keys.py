"""Set up the quota and the binding of a key that is made with `--budget` or `--models`."""

from itertools import count
from typing import TYPE_CHECKING

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.auth.calls import fetch_if_allowed
from raftalloc.cli.commands.quota.budget_changes import warn_about_budgets
from raftalloc.client.handles.budget_names import check_budget_names
from raftalloc.client.model.budgets import format_budgets
from raftalloc.client.model.model_lists import format_models
from raftalloc.client.model.quota_diff import diff_quotas
from raftalloc.client.model.quotas import definition_from_usage
from raftalloc.client.stubs import quotas
from raftalloc.core.model.cluster.access import (
    ALLOCATE,
    CALL,
    CALLER,
    RESERVE,
    describe_scope,
    implies,
)
from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.cli.connection import Connection


def set_up_team(connection: Connection, name: str, settings: dict[str, object], role: str) -> None:
    """Edit the quota `name`, and bind its principal to it. An empty `role` keeps or defaults the binding."""
    identity = _describe_principal(connection, name)
    _require_no_other_payer(connection, name, identity.grants)
    new_role = _choose_new_role(identity, role)
    response, known = connection.call(
        lambda client: quotas.edit_quota(client.quotas, name, settings)
    )
    quota = definition_from_usage(response.quota, name)
    if new_role:
        request = pb.BindRequest(binding=pb.Binding(principal=name, role=new_role, quota=name))
        connection.call(lambda client: client.access.bind(request))
    output.print_line(f"quota {name}: {_describe_change(quota, known)}", error=True)
    if new_role == CALLER and not role:
        note = "a key that also takes leases needs --role agent"
        output.print_line(f"{name} has the role {CALLER}, to make calls", note=note, error=True)
    warn_about_budgets(connection, known, response.quota)
    misspelt = connection.call(lambda client: check_budget_names(client, [quota]))
    for warning in (*response.budget_warnings, *misspelt):
        output.print_line(f"warning: {warning}", error=True)


def _describe_principal(connection: Connection, principal: str) -> pb.WhoAmIResponse:
    """Return the rights of a principal's tokens. Unlike `fetch`, this does not need `audit`."""
    request = pb.WhoAmIRequest(principal=principal)
    return connection.call(lambda client: client.access.who_am_i(request))


def _choose_new_role(identity: pb.WhoAmIResponse, role: str) -> str:
    """Return the role to bind, or "" if the team has its binding. Binding again would reset its ceiling."""
    name = identity.principal
    held = [each.binding.role for each in identity.grants if implies(each.permissions, CALL)]
    if held and role and role not in held:
        raise _refuse(
            f"{name} has the role {held[0]}, which all of its keys share",
            f"omit --role, or change it with `raftalloc auth bind {name} --role {role} --scope {name}` "
            f"and `raftalloc auth unbind {name} --role {held[0]}`",
        )
    if held:
        return ""
    found = next((each for each in identity.roles if each.name == (role or CALLER)), None)
    if found is None and role in ("", CALLER):
        problem = f"the role {CALLER} needs rules version 14"
        raise _refuse(
            problem, "finish the upgrade, or use --role agent, which can also take leases"
        )
    if found is None:
        raise _refuse(f"role {quote(role)} not found", "see `raftalloc auth role list`")
    if not (role or found.built_in):
        problem = f"is required, because a custom role is named {CALLER}"
        raise _refuse(
            problem, "name a role, such as one made by `raftalloc auth role set NAME call`"
        )
    if not implies(found.permissions, CALL):
        raise _refuse(f"the role {role} cannot make calls", f"use {CALLER} or agent")
    return found.name


def _refuse(problem: str, remedy: str) -> InvalidRequest:
    return InvalidRequest("role", f"{problem}; nothing was changed", remedy)


def _require_no_other_payer(connection: Connection, name: str, grants: Sequence[pb.Grant]) -> None:
    """Raise InvalidRequest if a principal can charge a quota other than its own, as its new key then could."""
    for grant in grants:
        binding = grant.binding
        if {ALLOCATE, RESERVE, CALL} & {*grant.permissions} and binding.quota != name:
            raise InvalidRequest(
                "principal",
                f"{name} has the role {binding.role} for {describe_scope(binding.quota, binding.pool)}, "
                "where the key would have no budget or list of models; nothing was changed",
                f"give the key a new name, such as {_suggest_name(connection, name)}",
            )


def _suggest_name(connection: Connection, name: str) -> str:
    access = fetch_if_allowed(connection)
    former = set(access.former_principals if access else ())
    names = (f"{name}-key{number if number > 1 else ''}" for number in count(1))
    return next(
        each
        for each in names
        if each not in former and not _describe_principal(connection, each).grants
    )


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
