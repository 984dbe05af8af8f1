"""`raftalloc quota`: manage the quotas of agent types and their parent groups."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.api.v1 import queue_pb2, quotas_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.quota import options, rule, tables
from raftalloc.cli.commands.quota.file import differences, for_versions, read, rules_told
from raftalloc.cli.commands.quota.options import RuleOptions, whole
from raftalloc.cli.connection import Connection, connected
from raftalloc.client.model.adjustments import limit_now
from raftalloc.client.model.budgets import new_token, unit_s
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quantities import check_kind
from raftalloc.client.stubs import quotas
from raftalloc.core.model.quantities import text_of, unit_of
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from rich.table import Table

app = typer.Typer(no_args_is_help=True, help="Manage quotas and budgets.")
app.add_typer(rule.app, name="rule")

_NEED_RECLAIM = ("grace_period", "burst_allowance", "burst_period")
"""Settings whose deadlines are enforced only if the queue reclaims."""

Rows = list[tuple[str, str, str, str]]
"""Diff rows of `(quota, setting, before, after)`."""

AgentType = Annotated[str, typer.Argument(metavar="TYPE", help="Agent type or quota group.")]


File = Annotated[
    Path, typer.Argument(metavar="FILE", help="TOML file of quotas (see docs/concepts/quotas.md).")
]


@app.command("list")
@connected
def list_quotas(
    connection: Connection,
    everything: Annotated[
        bool, typer.Option("--all", help="Include agent types with no explicit quota.")
    ] = False,
) -> None:
    """List quotas and their usage."""
    show_list(connection, quotas_pb2.ListQuotasRequest(with_implicit=everything))


def show_list(connection: Connection, request: quotas_pb2.ListQuotasRequest) -> None:
    """Fetch and print the quotas."""
    answer = connection.ask(lambda client: client.quotas.list_quotas(request))
    connection.show(answer, lambda: output.console().print(quota_table(answer.quotas)))


@app.command("show")
@connected
def show_quota(connection: Connection, agent_type: AgentType) -> None:
    """Show the usage and settings of a quota."""
    request = quotas_pb2.GetQuotaUsageRequest(agent_type=agent_type)
    answer = connection.ask(lambda client: client.quotas.get_quota_usage(request))
    connection.show(answer, lambda: _draw(answer.quota))


@app.command("set")
@connected
def set_quota(
    connection: Connection,
    rules: RuleOptions,
    agent_type: AgentType,
    limits: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="Limits, replacing all current ones. Unlisted kinds are unlimited, 0 forbids a kind, "
            "and `none` clears all limits. Default: unchanged.",
        ),
    ] = None,
    parent: Annotated[
        str, typer.Option(help="Parent quota group. Default: unchanged, or root for a new quota.")
    ] = "",
    weight: Annotated[
        str, typer.Option(help="Fair-share weight, such as 2 or 0.5. Default: unchanged.")
    ] = "",
    diff: Annotated[
        bool, typer.Option("--diff", help="Show the changes without applying them.")
    ] = False,
) -> None:
    """Create or change a quota.

    Each setting you pass is replaced in full; the others are unchanged. A name
    alone creates a quota group with no limits.
    """
    given = options.given(rules, limits, parent, weight)
    name = check_name(agent_type, field="TYPE")
    if not given and connection.ask(lambda client: quotas.is_there(client.quotas, name)):
        raise InvalidRequest("limits", "no settings specified", "pass KIND=AMOUNT or an option")

    if diff:
        return _show_change(connection, name, given)
    answer = connection.ask(lambda client: quotas.set_rules(client.quotas, name, given))
    connection.show(answer, lambda: _draw(answer.quota))
    if not connection.as_json and any(map(given.get, _NEED_RECLAIM)):
        _say_whether_anybody_ends(connection)
    return None


def _say_whether_anybody_ends(connection: Connection) -> None:
    """Warn that grace and burst deadlines have no effect while reclaim is off."""
    served = connection.ask(lambda client: client.queue.get_queue()).settings
    if served.reclaim == queue_pb2.QueueSettings.RECLAIM_NONE:
        words = "reclaim is off: over-quota allocations will not be ended at the deadline"
        output.say(words, note="enable it with `raftalloc queue set --reclaim own`")


def _show_change(connection: Connection, name: str, given: Mapping[str, Any]) -> None:
    """Print the diff for `quota set --diff`."""
    node, known = connection.ask(lambda client: quotas.changed_node(client.quotas, name, given))
    request = quotas_pb2.ApplyQuotasRequest(nodes=[node])
    rows = list(differences(request, {name: known} if known is not None else {}))
    connection.show(request, lambda: output.console().print(_differences(rows)))


@app.command("tree")
@connected
def show_tree(connection: Connection) -> None:
    """Show the quota tree with nominal, used, borrowed, lent and available amounts."""
    answer = connection.ask(
        lambda client: client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    )

    def draw() -> None:
        output.console().print(tables.table(answer.quotas))
        tables.show(answer.quotas)

    connection.show(answer, draw)


@app.command("diff")
@connected
def show_diff(connection: Connection, file: File) -> None:
    """Show the changes that `quota apply FILE` would make."""
    request, rows = _change(connection, file)
    connection.show(request, lambda: _draw_change(file, request, rows))


@app.command("apply")
@connected
def apply_file(
    connection: Connection,
    file: File,
    yes: Annotated[bool, typer.Option("--yes", help="Skip the confirmation.")] = False,
) -> None:
    """Apply the quotas in a file atomically.

    Shows the changes and asks for confirmation first.
    """
    request, rows = _change(connection, file)
    if not (request.nodes or request.deleted):
        nothing = quotas_pb2.ApplyQuotasResponse()
        return connection.show(nothing, lambda: _draw_change(file, request, rows))
    if not yes:
        output.console(error=True).print(_differences(rows))
        typer.confirm("Apply these changes?", err=True, abort=True)
    answer = connection.ask(lambda client: client.quotas.apply_quotas(request))
    return connection.show(
        answer,
        lambda: output.say(f"{answer.changed} quotas changed", note=f"index {answer.index}"),
    )


def _change(connection: Connection, file: Path) -> tuple[quotas_pb2.ApplyQuotasRequest, Rows]:
    """Return the file's request, pinned to the current quota versions, and its diff."""
    request = read(file)
    known = connection.ask(
        lambda client: client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    )
    by_name = {quota.agent_type: quota for quota in known.quotas}
    for_versions(request, by_name)
    return request, list(differences(request, by_name))


def _draw_change(file: Path, request: quotas_pb2.ApplyQuotasRequest, rows: Rows) -> None:
    """Print the diff, or the reason it is empty."""
    if rows:
        output.console().print(_differences(rows))
    elif request.nodes:
        output.say(f"no changes: the quotas already match {file}")
    else:
        note = (
            "add [quotas.NAME], or [limits.global] in a cluster.toml; see docs/concepts/quotas.md"
        )
        output.say(f"no changes: {file} defines no quotas", note=note)


def _differences(rows: Rows) -> Table:
    return output.table("", ("QUOTA", "SETTING", "BEFORE", "AFTER"), rows)


@app.command("delegate")
@connected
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
    ttl: Annotated[str, typer.Option(help="Time until the unspent amount is returned.")] = "1d",
) -> None:
    """Delegate part of a budget and print its token.

    Spend it with `raftalloc submit --term budget:TOKEN`.
    """
    token = new_token()
    request = quotas_pb2.DelegateBudgetRequest(
        agent_id=agent,
        amounts_unit_s={
            kind: unit_s(check_kind(kind, "amounts"), text, f"amounts.{kind}")
            for kind, text in whole(amounts, field="amounts").items()
        },
        token=token,
        parent_token=parent,
        quota=quota,
        ttl_ms=arguments.duration(ttl, field="ttl"),
    )
    answer = connection.ask(lambda client: client.quotas.delegate_budget(request))
    if connection.as_json:
        return output.show_json({**output.plain(answer), "token": token})
    output.say("", note=f"delegation {answer.delegation_id}", error=True)
    # Only the token goes to stdout, for `token=$(raftalloc quota delegate ...)`.
    return output.say(token)


@app.command("return")
@connected
def return_budget(
    connection: Connection,
    delegation: Annotated[int, typer.Argument(metavar="ID", help="Delegation ID.")],
) -> None:
    """End a delegation and its sub-delegations, returning the unspent budget."""
    request = quotas_pb2.ReturnBudgetRequest(delegation_id=delegation)
    answer = connection.ask(lambda client: client.quotas.return_budget(request))
    connection.show(answer, lambda: output.say("returned", note=f"index {answer.index}"))


@app.command("delete")
@connected
def delete_quota(connection: Connection, agent_type: AgentType) -> None:
    """Delete a quota that is not in use."""
    request = quotas_pb2.DeleteQuotaRequest(agent_type=agent_type)
    answer = connection.ask(lambda client: client.quotas.delete_quota(request))
    connection.show(
        answer,
        lambda: output.say(f"{agent_type} is deleted", note=f"index {answer.index}"),
    )


def quota_table(quotas: Iterable[quotas_pb2.QuotaUsage]) -> Table:
    """Build a table with one row per quota."""
    rows = (
        (
            quota.agent_type + (" (implicit)" if quota.implicit else ""),
            quota.parent or "-",
            str(quota.allocations_count),
            f"{quota.weight / 1000:g}",
            tables.share(quota),
            " ".join(
                f"{kind.kind}={_used(kind)}/{_limit(kind)}"
                for kind in quota.kinds
                if kind.used or kind.limited
            )
            or "-",
        )
        for quota in quotas
    )
    return output.table("", ("TYPE", "PARENT", "LIVE#", "WEIGHT#", "SHARE#", "USED/LIMIT"), rows)


def _draw(quota: quotas_pb2.QuotaUsage) -> None:
    above = f" under {quota.parent}" if quota.parent else ""
    output.say(f"{quota.agent_type}{above}, {quota.allocations_count} allocations live")
    if quota.burst_until_ms:
        output.say(f"bursting until {output.moment(quota.burst_until_ms)}")
    elif quota.allowance.burst:
        output.say(f"burst time left: {output.span(quota.burst_left_ms)}")
    if quota.overrun_ms:
        when = output.moment(quota.overrun_ms)
        output.say(f"over quota: preemption starts at {when}")
    rows = [(kind.kind, _used(kind), _limit(kind), unit_of(kind.kind)) for kind in quota.kinds]
    output.console().print(output.table("", ("KIND", "USED#", "LIMIT#", "UNIT"), rows))
    for what, told in rules_told(quota.allowance):
        output.say(f"{what}: {told}")
    tables.show([quota])
    rule.show_rules([quota])


def _used(kind: quotas_pb2.QuotaUsage.Kind) -> str:
    return text_of(kind.kind, kind.used)


def _limit(kind: quotas_pb2.QuotaUsage.Kind) -> str:
    """Format the effective limit, and the configured one if an adjustment changed it."""
    if not kind.limited:
        return "none"
    now, as_set = text_of(kind.kind, limit_now(kind)), text_of(kind.kind, kind.limit)
    return now if now == as_set else f"{now} (set: {as_set})"
