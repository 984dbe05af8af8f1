"""`raftalloc quota`: manage the quotas of agent types and their parent groups."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.api.v1 import queue_pb2, quotas_pb2, simulation_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.quota import options, rule, tables
from raftalloc.cli.commands.quota.budget_changes import warn_about_budgets, warning_about_budgets
from raftalloc.cli.commands.quota.call_rates import note_unpaced_rates
from raftalloc.cli.commands.quota.file import (
    build_request,
    check_references,
    pin_versions,
    without_unchanged_scope,
)
from raftalloc.cli.commands.quota.options import QuotaOptions, parse_pairs
from raftalloc.cli.connection import Connection, cluster_command, read_command
from raftalloc.cli.default_agent import use_own_agent
from raftalloc.client.handles.budget_names import check_budget_names
from raftalloc.client.handles.budget_preview import preview_budgets, preview_quota
from raftalloc.client.model.adjustments import effective_limit
from raftalloc.client.model.budgets import (
    build_spending_adjustment,
    format_budgets,
    new_token,
    parse_unit_seconds,
)
from raftalloc.client.model.model_lists import format_models
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quota_diff import diff_quotas, format_settings
from raftalloc.client.model.quotas import definition_from_usage
from raftalloc.client.stubs import quotas
from raftalloc.config.quotas import QuotaFile, load_quota_file
from raftalloc.core.model.quantities import display_unit
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.errors import InvalidRequest
from raftalloc.values.kinds import parse_kind

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftalloc.cli.table import Table
    from raftalloc.client.client import Client

app = typer.Typer(no_args_is_help=True, help="Manage quotas and budgets.")
app.add_typer(rule.app, name="rule")

_NEED_RECLAIM = ("grace_period", "burst_allowance", "burst_period")
"""Settings whose deadlines are enforced only if the queue reclaims or, for a burst, preempts."""

DiffRows = list[tuple[str, str, str, str]]
"""Diff rows of `(quota, setting, before, after)`."""

AgentType = Annotated[str, typer.Argument(metavar="TYPE", help="Agent type or quota group.")]


File = Annotated[
    Path, typer.Argument(metavar="FILE", help="Quota or configuration file, in TOML or YAML.")
]
Limits = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="KIND=AMOUNT",
        help="Limits to change. 0 forbids a kind, KIND=none removes its limit, and `none` removes all "
        "limits. api_quota=10000/day caps use in that period.",
    ),
]
Parent = Annotated[
    str, typer.Option(help="Parent quota group. Default: unchanged, or root for a new quota.")
]
Weight = Annotated[
    str, typer.Option(help="Fair-share weight, such as 2 or 0.5. Default: unchanged.")
]
Diff = Annotated[bool, typer.Option("--diff", help="Show the changes without applying them.")]


@app.command("list")
@read_command
def list_quotas(
    connection: Connection,
    everything: Annotated[
        bool, typer.Option("--all", help="Include agent types with no explicit quota.")
    ] = False,
) -> None:
    """List quotas, their usage and their spending."""
    show_list(connection, quotas_pb2.ListQuotasRequest(with_implicit=everything))


def show_list(connection: Connection, request: quotas_pb2.ListQuotasRequest) -> None:
    """Fetch and print the quotas."""
    response = connection.call(lambda client: client.quotas.list_quotas(request))

    def print_text() -> None:
        output.print_table(quota_table(response.quotas))
        is_past = bool(request.at_index or request.at_time_ms)
        tables.print_budgets(response.quotas, is_past_state=is_past)

    connection.show(response, print_text)


@app.command("show")
@read_command
def show_quota(connection: Connection, agent_type: AgentType) -> None:
    """Show the usage and settings of a quota."""
    request = quotas_pb2.GetQuotaUsageRequest(agent_type=agent_type, with_commitments=True)
    response = connection.call(lambda client: client.quotas.get_quota_usage(request))
    connection.show(response, lambda: _print_quota(response.quota))
    _warn_about_kinds(connection, [definition_from_usage(response.quota, agent_type)])


@app.command("set")
@cluster_command
def set_quota(
    connection: Connection,
    rules: QuotaOptions,
    agent_type: AgentType,
    limits: Limits = None,
    parent: Parent = "",
    weight: Weight = "",
    diff: Diff = False,
) -> None:
    """Create or change a quota.

    Only the kinds, periods and settings that you name change. KIND=none removes
    a kind, --budget cost=none/day removes one period, and `none` alone clears
    the limits or an option. A name alone creates a quota group with no limits.

    Budgets and their enforcement, the weight, --models, --refuse-unknown and a
    limit of 0 apply to LLM calls and rate limiters. The other settings apply
    only to allocations; limit calls with `limit set --quota`.

    Examples:
      # Let the agents of research hold at most 32 cores and 4 GPUs together
      raftalloc quota set research cpu=32 gpu=4
      # Let them spend 500 a month, at the prices that you have set
      raftalloc quota set research --budget cost=500/month
      # Put vision first in line for 2 GPUs, and double its fair share
      raftalloc quota set vision --nominal gpu=2 --weight 2
    """
    settings = options.collect_settings(rules, limits, parent, weight)
    _edit(connection, agent_type, settings, diff=diff, create=True)


@app.command("update", hidden=True)
@cluster_command
def update_quota(
    connection: Connection,
    rules: QuotaOptions,
    agent_type: AgentType,
    limits: Limits = None,
    parent: Parent = "",
    weight: Weight = "",
    diff: Diff = False,
) -> None:
    """Change a quota like `raftalloc quota set`, but fail if it does not exist."""
    settings = options.collect_settings(rules, limits, parent, weight)
    _edit(connection, agent_type, settings, diff=diff, create=False)


def _edit(
    connection: Connection,
    agent_type: str,
    settings: Mapping[str, Any],
    *,
    diff: bool,
    create: bool,
) -> None:
    name = check_name(agent_type, field="TYPE")
    if not settings and (
        not create or connection.call(lambda client: quotas.is_configured(client.quotas, name))
    ):
        raise InvalidRequest("limits", "no settings specified", "pass KIND=AMOUNT or an option")
    if diff:
        quota, before = connection.call(
            lambda client: quotas.preview_edit(client.quotas, name, settings, create=create)
        )
        _print_quota_diff(connection, quota, before)
        _warn(connection.call(lambda client: preview_quota(client, quota, before)))
        return
    response, before = connection.call(
        lambda client: quotas.edit_quota(client.quotas, name, settings, create=create)
    )
    _print_change(connection, response, settings)
    warn_about_budgets(connection, before, response.quota)


def _print_change(
    connection: Connection, response: quotas_pb2.SetQuotaResponse, settings: Mapping[str, Any]
) -> None:
    connection.show(response, lambda: _print_quota(response.quota))
    _warn(response.budget_warnings)
    definition = definition_from_usage(response.quota, response.quota.agent_type)
    _warn_about_kinds(connection, [definition])
    note_unpaced_rates(connection, definition, settings.get("limits", ()))
    if not connection.as_json and any(map(settings.get, _NEED_RECLAIM)):
        is_burst = bool(settings.get("burst_allowance") or settings.get("burst_period"))
        _warn_if_unenforced(connection, is_burst=is_burst)


def _warn_about_kinds(connection: Connection, definitions: Sequence[quotas_pb2.QuotaNode]) -> None:
    _warn(connection.call(lambda client: quotas.check_kinds(client.usage, definitions)))
    _warn(connection.call(lambda client: check_budget_names(client, definitions)))


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        output.print_line(f"warning: {warning}", error=True)


def _warn_if_unenforced(connection: Connection, *, is_burst: bool) -> None:
    """Warn if nothing would end running work at a grace or burst deadline."""
    settings = connection.call(lambda client: client.queue.get_queue()).settings
    if settings.reclaim != queue_pb2.QueueSettings.RECLAIM_NONE:
        return
    preempts = settings.preemption == queue_pb2.QueueSettings.PREEMPTION_LOWER_PRIORITY
    if is_burst and preempts:
        return
    message = "reclaim is off: over-quota allocations will not be ended at the deadline"
    if is_burst:
        message += ", since preemption is off too"
    output.print_line(message, note="enable reclaim with `raftalloc queue set --reclaim own`")


def _diff_quota(quota: quotas_pb2.QuotaNode, before: quotas_pb2.QuotaUsage | None) -> DiffRows:
    request = quotas_pb2.ApplyQuotasRequest(nodes=[quota])
    return list(diff_quotas(request, {quota.name: before} if before is not None else {}))


def _print_quota_diff(
    connection: Connection, quota: quotas_pb2.QuotaNode, before: quotas_pb2.QuotaUsage | None
) -> None:
    request = quotas_pb2.ApplyQuotasRequest(nodes=[quota])
    rows = _diff_quota(quota, before)
    connection.show(request, lambda: output.print_table(_diff_table(rows)))


@app.command("tree")
@read_command
def show_tree(connection: Connection) -> None:
    """Show the quota tree with nominal, used, borrowed, lent and available amounts."""
    response = connection.call(
        lambda client: client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    )

    def print_text() -> None:
        output.print_table(tables.tree_table(response.quotas))
        tables.print_budgets(response.quotas)

    connection.show(response, print_text)


@app.command("diff", hidden=True)
@cluster_command
def show_diff(connection: Connection, file: File) -> None:
    """Compare a file's quotas with the cluster, like `raftalloc diff -f FILE`."""
    diff_quota_file(connection, file)


def diff_quota_file(connection: Connection, file: Path, *, is_check: bool = False) -> bool:
    """Print the changes to the quotas, and return whether there are any. A drift check must compare all of the file."""
    content = load_quota_file(file)
    if is_check and content.is_empty:
        raise empty_file_error(file)
    if is_check and content.skipped:
        problem = f"would not compare {', '.join(content.skipped)}"
        raise InvalidRequest("exit-code", problem, "add --all")
    request, rows, _ = _plan_file_change(connection, content)
    connection.show(request, lambda: _print_file_diff(file, content, rows))
    return bool(rows)


def empty_file_error(file: Path) -> InvalidRequest:
    problem = f"{file} is empty, so it would match any cluster"
    return InvalidRequest("exit-code", problem, "restore the file, or repeat its export")


@app.command("apply", hidden=True)
@cluster_command
def apply_file(
    connection: Connection,
    file: File,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Apply the quotas in a file atomically, like `raftalloc apply -f FILE`.

    Shows the changes and asks for confirmation first.
    """
    apply_quota_file(connection, file, yes=yes)


def apply_quota_file(connection: Connection, file: Path, *, yes: bool) -> None:
    content = load_quota_file(file)
    request, rows, current = _plan_file_change(connection, content)
    sent = without_unchanged_scope(request, current, changed={row[0] for row in rows})
    if not (rows or (yes and sent.nodes)):  # There is nothing to confirm.
        empty = quotas_pb2.ApplyQuotasResponse()
        return connection.show(empty, lambda: _print_file_diff(file, content, rows))
    if not yes:
        output.print_table(_diff_table(rows), error=True)
        typer.confirm("Apply these changes?", err=True, abort=True)
    with warning_about_budgets(connection):
        response = connection.call(lambda client: client.quotas.apply_quotas(sent))
    return connection.show(
        response,
        lambda: output.print_line(
            f"{output.pluralize(response.changed, 'quota')} changed", note=f"index {response.index}"
        ),
    )


def _plan_file_change(
    connection: Connection, content: QuotaFile
) -> tuple[quotas_pb2.ApplyQuotasRequest, DiffRows, dict[str, quotas_pb2.QuotaUsage]]:
    """Return the file's request, pinned to the current quota versions, its diff, and those quotas."""
    request = build_request(content)  # Reports errors even if the cluster is unreachable.
    if content.skipped:
        note = "`raftalloc diff --all` and `raftalloc apply --all` cover them"
        output.print_line(f"warning: skipped {', '.join(content.skipped)}", note=note, error=True)
    defaults = connection.call(lambda client: quotas.fetch_defaults(client.quotas))
    if defaults.ByteSize():
        request = build_request(content, defaults)
    current = connection.call(
        lambda client: client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    )
    by_name = {quota.agent_type: quota for quota in current.quotas}
    check_references(content, by_name)
    pin_versions(request, by_name)
    if gone := [name for name in content.deleted if name not in by_name]:
        output.print_line(f"not deleted, because not found: {', '.join(gone)}", error=True)
    _warn_about_kinds(connection, request.nodes)
    rows = list(diff_quotas(request, by_name))
    if rows:
        sent = without_unchanged_scope(request, by_name, changed={row[0] for row in rows})
        _preview_budgets(connection, sent, by_name)
    return request, rows, by_name


def _preview_budgets(
    connection: Connection,
    request: quotas_pb2.ApplyQuotasRequest,
    current: Mapping[str, quotas_pb2.QuotaUsage],
) -> None:
    steps = [simulation_pb2.WhatIfStep(apply_quotas=request)]
    _warn(connection.call(lambda client: preview_budgets(client, steps, current)))


def _print_file_diff(file: Path, content: QuotaFile, rows: DiffRows) -> None:
    """Print the diff, or the reason it is empty."""
    if rows:
        output.print_table(_diff_table(rows))
    elif content.sections or content.deleted:
        output.print_line(f"no changes: the quotas already match {file}")
    else:
        note = "add [quotas.NAME], or [limits.global] in a cluster.toml"
        output.print_line(f"no changes: {file} defines no quotas", note=note)


def _diff_table(rows: DiffRows) -> Table:
    return output.table("", ("QUOTA", "SETTING", "BEFORE", "AFTER"), rows)


@app.command("delegate")
@cluster_command
def delegate_budget(
    connection: Connection,
    amounts: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="Amounts to delegate: resource time (gpu=2h) or a request count (api_quota=50000).",
        ),
    ],
    agent: Annotated[str, typer.Option(help="ID of the delegating agent.")],
    quota: Annotated[
        str,
        typer.Option(
            help="Quota that owns the budget. Default: the agent's nearest quota with a budget."
        ),
    ] = "",
    parent: Annotated[
        str,
        typer.Option(
            metavar="TOKEN", help="Delegate from the existing delegation with this token."
        ),
    ] = "",
    ttl: Annotated[
        str, typer.Option(metavar="DURATION", help="Time until the unspent amount is returned.")
    ] = "1d",
) -> None:
    """Delegate part of a budget and print its token.

    Spend it with `raftalloc submit --term budget:TOKEN`.
    """
    token = new_token()
    request = quotas_pb2.DelegateBudgetRequest(
        agent_id=agent,
        amounts_unit_s={
            kind: parse_unit_seconds(parse_kind(kind, "amounts"), text, f"amounts.{kind}")
            for kind, text in parse_pairs(amounts, field="amounts").items()
        },
        token=token,
        parent_token=parent,
        quota=quota,
        ttl_ms=arguments.parse_duration(ttl, field="ttl"),
    )

    async def call(client: Client) -> quotas_pb2.DelegateBudgetResponse:
        await use_own_agent(connection, client, request)
        return await client.quotas.delegate_budget(request)

    response = connection.call(call)
    if connection.as_json:
        return output.show_json({**output.message_to_json(response), "token": token})
    output.print_line("", note=f"delegation {response.delegation_id}", error=True)
    # Only the token goes to stdout, for `token=$(raftalloc quota delegate ...)`.
    return output.print_line(token)


@app.command("return")
@cluster_command
def return_budget(
    connection: Connection,
    delegation: Annotated[int, typer.Argument(metavar="ID", help="Delegation ID.")],
) -> None:
    """End a delegation and its sub-delegations, returning the unspent budget."""
    request = quotas_pb2.ReturnBudgetRequest(delegation_id=delegation)
    response = connection.call(lambda client: client.quotas.return_budget(request))
    connection.show(response, lambda: output.print_line("returned", note=f"index {response.index}"))


@app.command("adjust")
@cluster_command
def adjust_spending(
    connection: Connection,
    agent_type: AgentType,
    change: Annotated[
        str,
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="The amount to add, or to credit if negative: cost=-32 or gpu=2h.",
        ),
    ],
    reason: Annotated[str, typer.Option(help="The explanation for the audit trail.")],
    workflow: Annotated[str, typer.Option(help="Adjust this workflow's budget instead.")] = "",
) -> None:
    """Correct what a quota has spent. Other quotas and the usage reports do not change."""
    kind, sign, amount = change.partition("=")
    if not sign:
        raise InvalidRequest("KIND=AMOUNT", "has no amount", "for example, cost=-32")
    request = build_spending_adjustment(agent_type, kind, amount, reason, workflow)
    _warn(connection.call(lambda client: client.quotas.adjust_spending(request)).budget_warnings)
    read = quotas_pb2.GetQuotaUsageRequest(agent_type=agent_type)
    response = connection.call(lambda client: client.quotas.get_quota_usage(read))
    connection.show(response, lambda: tables.print_budgets([response.quota], all_columns=True))


@app.command("delete")
@cluster_command
def delete_quota(connection: Connection, agent_type: AgentType) -> None:
    """Delete a quota that has no allocations, reservations, children or bindings."""
    request = quotas_pb2.DeleteQuotaRequest(agent_type=agent_type)
    response = connection.call(lambda client: client.quotas.delete_quota(request))
    connection.show(
        response,
        lambda: output.print_line(f"{agent_type} is deleted", note=f"index {response.index}"),
    )
    _warn(response.budget_warnings)


def quota_table(quotas: Iterable[quotas_pb2.QuotaUsage]) -> Table:
    """Build a table with one row per quota."""
    rows = (
        (
            quota.agent_type + (" (implicit)" if quota.implicit else ""),
            quota.parent or "-",
            str(quota.allocations_count),
            f"{quota.weight / 1000:g}",
            tables.format_share(quota),
            _summarize_usage(quota),
        )
        for quota in quotas
    )
    columns = ("TYPE", "PARENT", "LIVE#", "WEIGHT#", "SHARE#", "USED/LIMIT")
    return output.table("", columns, rows, ("LIVE", "PARENT", "SHARE", "WEIGHT"))


def _summarize_usage(quota: quotas_pb2.QuotaUsage) -> str:
    budgets = format_budgets(each for each in quota.allowance.budgets if rate_period_ms(each.kind))
    parts = []
    for kind in quota.kinds:
        cap = f" (budget {budgets[kind.kind]})" if kind.kind in budgets else ""
        if kind.used or kind.limited or cap:
            parts.append(f"{kind.kind}={_format_used(kind)}/{_format_limit(kind)}{cap}")
    return " ".join(parts) or "-"


def _print_quota(quota: quotas_pb2.QuotaUsage) -> None:
    parent_text = f" under {quota.parent}" if quota.parent else ""
    output.print_line(
        f"{quota.agent_type}{parent_text}, "
        f"{output.pluralize(quota.allocations_count, 'allocation')} live"
    )
    if quota.burst_until_ms:
        output.print_line(f"bursting until {output.format_brief_time(quota.burst_until_ms)}")
    elif quota.allowance.burst:
        output.print_line(f"burst time left: {output.format_duration(quota.burst_left_ms)}")
    if quota.overrun_ms:
        when = output.format_brief_time(quota.overrun_ms)
        output.print_line(f"over quota: preemption starts at {when}")
    rows = [
        (kind.kind, _format_used(kind), _format_limit(kind), display_unit(kind.kind))
        for kind in quota.kinds
    ]
    if rows:
        output.print_table(output.table("", ("KIND", "USED#", "LIMIT#", "UNIT"), rows))
    for kind in quota.kinds:
        if kind.limiting_ancestor:
            available = output.format_rounded(kind.kind, max(kind.available, 0))
            limit = output.format_rounded(kind.kind, kind.ancestor_limit)
            output.print_line(
                f"{kind.kind}: {available} available, "
                f"because quota {kind.limiting_ancestor} above it has a limit of {limit}"
            )
    for label, value in format_settings(quota.allowance):
        output.print_line(f"{label}: {value}")
    for above in quota.models_above:
        output.print_line(f"models of {above.quota} above it: {format_models(above.models)}")
    tables.print_budgets([quota])
    tables.print_holders(quota)
    rule.show_rules([quota])


def _format_used(kind: quotas_pb2.QuotaUsage.Kind) -> str:
    return output.format_rounded(kind.kind, kind.used)


def _format_limit(kind: quotas_pb2.QuotaUsage.Kind) -> str:
    """Format the effective limit, and the configured one if an adjustment changed it."""
    if not kind.limited:
        return "none"
    effective = output.format_rounded(kind.kind, effective_limit(kind))
    configured = output.format_rounded(kind.kind, kind.limit)
    return effective if effective == configured else f"{effective} (set: {configured})"
