"""`raftalloc quota rule`: manage and simulate automatic quota adjustments."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.cli.commands import policy
from raftalloc.cli.connection import Connection, connected
from raftalloc.cli.progress import Patience
from raftalloc.client.model.adjustments import adjustment_of, change_told, reasons_told, told
from raftalloc.client.stubs import quotas

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

app = typer.Typer(no_args_is_help=True, help="Manage rules that adjust quotas automatically.")

Quota = Annotated[str, typer.Argument(metavar="QUOTA", help="Agent type or quota group.")]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Rule name, unique within the quota.")]
Rule = Annotated[
    str,
    typer.Argument(
        metavar="RULE",
        help="'CONDITIONS: CHANGE, OPTIONS', such as 'waits>5m, fleet<70%: nominal+20%, for=10m'."
        " Conditions: waits>5m, waiting>100, or percent used of fleet, limit or nominal (fleet.gpu>90% for one kind)."
        " Change: nominal, limit, borrowing_limit or weight, followed by +20% or -20%; or an amount, as in limit.gpu+2."
        " Options: for=10m, cooldown=1h, bound.gpu=16, until=2027-01-01T00:00:00Z.",
    ),
]
_COLUMNS: Final = ("QUOTA", "NAME", "RULE", "ACTIVE", "FIRED", "DUE")
_TRIED: Final = "tried"


@app.command("add")
@connected
def add_rule(connection: Connection, quota: Quota, name: Name, rule: Rule) -> None:
    """Add an adjustment rule to a quota, replacing any rule of the same name.

    Preview its effect with `raftalloc quota rule try`.
    """
    message = adjustment_of(name, rule, field="RULE")
    answer = connection.ask(lambda client: quotas.put_adjustment(client.quotas, quota, message))
    connection.show(answer, lambda: show_rules([answer.quota]))


@app.command("remove")
@connected
def remove_rule(connection: Connection, quota: Quota, name: Name) -> None:
    """Remove a rule and revert its adjustments immediately."""
    answer = connection.ask(lambda client: quotas.remove_adjustment(client.quotas, quota, name))
    connection.show(answer, lambda: output.say(f"{name} is removed", note=f"index {answer.index}"))


@app.command("list")
@connected
def list_rules(
    connection: Connection,
    under: Annotated[
        str, typer.Argument(metavar="[QUOTA]", help="List only this quota and its descendants.")
    ] = "",
) -> None:
    """List rules with their active adjustments and last and next firing times."""
    request = quotas_pb2.ListQuotasRequest(under=under)
    answer = connection.ask(lambda client: client.quotas.list_quotas(request))

    def draw() -> None:
        show_rules(answer.quotas)
        if not any(quota.adjusted for quota in answer.quotas):
            output.say("no rules found", note="raftalloc quota rule add")

    connection.show(answer, draw)


def show_rules(quotas: Sequence[quotas_pb2.QuotaUsage]) -> None:
    """Print the adjustment rules of the quotas, if any."""
    rows = [row for quota in quotas for row in _rows(quota)]
    if rows:
        output.console().print(output.table("", _COLUMNS, rows))


def _rows(quota: quotas_pb2.QuotaUsage) -> Iterator[tuple[str, ...]]:
    rules = {rule.name: told(rule) for rule in quota.allowance.adjustments}
    for use in quota.adjusted:
        until = (
            f"until {output.moment(use.until_ms)}" if use.until_ms else "until the rule is removed"
        )
        yield (
            quota.agent_type,
            use.name,
            rules[use.name],
            f"{output.counted(use.steps, 'step')} {until}" if use.steps else "-",
            output.moment(use.fired_ms),
            output.moment(use.due_ms),
        )


@app.command("try")
@connected
def try_rule(
    connection: Connection,
    quota: Quota,
    rule: Rule,
    name: Annotated[
        str, typer.Option(help="Rule name. The simulation replaces any existing rule of this name.")
    ] = _TRIED,
    since: Annotated[
        str,
        typer.Option(
            metavar="INDEX|TIME",
            help="Start at this log index or time, such as 4711, 24h or 2026-12-01T09:00:00Z. Default: all history.",
        ),
    ] = "",
    directory: Annotated[
        str,
        typer.Option(
            metavar="DIR", help="Read this replica data directory instead of the running cluster."
        ),
    ] = "",
) -> None:
    """Simulate a rule on past requests and show its firings and effects."""
    # Deferred: numpy and the core are slow to import.
    from raftalloc.replay.counterfactual.quota_trial import Trial
    from raftalloc.replay.counterfactual.runner import Change

    change = Change(trial=Trial.of(quota, adjustment_of(name, rule, field="RULE")))
    if not directory:  # Fail fast on an unknown quota, before replaying a long log.
        asked = quotas_pb2.GetQuotaUsageRequest(agent_type=quota)
        connection.ask(lambda client: client.quotas.get_quota_usage(asked))
    with Patience() as patience:
        patience.on_stop = policy.stop
        report = asyncio.run(policy.evaluated(connection, change, directory, since, patience))
    if connection.as_json:
        return output.show_json(report)
    return _draw(report)


def _draw(report: Mapping[str, Any]) -> None:
    without, with_it = report["quota"]["lived"], report["quota"]["other"]
    span = output.span(report["to_ms"] - report["from_ms"])
    times = output.counted(with_it["fired"], "time")
    output.say(
        f"in {span} it would have fired {times}"
        if with_it["fired"]
        else f"in {span} it would never have fired"
    )
    rows = [
        (
            output.moment(each["at_ms"]),
            change_told(each),
            reasons_told(each) or each["reason"].lower(),
        )
        for each in with_it["adjusted"]
    ]
    if rows:
        output.console().print(output.table("", ("TIME", "CHANGE", "REASON"), rows))
    lived, other = report["lived"], report["other"]
    kinds = dict.fromkeys((*without["used"], *with_it["used"]))
    figures = [
        ("granted", str(without["granted"]), str(with_it["granted"])),
        ("waiting at the end", str(without["waiting"]), str(with_it["waiting"])),
        ("waits mean / p50 / p99", *(policy.seconds(run["waits_s"]) for run in (without, with_it))),
        *(
            (
                f"{kind} on average",
                *(f"{run['used'].get(kind, 0):.2f}" for run in (without, with_it)),
            )
            for kind in kinds
        ),
        *(
            (
                f"fleet {kind} used",
                *(policy.percent(run["utilisation"], kind) for run in (lived, other)),
            )
            for kind in dict.fromkeys((*lived["utilisation"], *other["utilisation"]))
        ),
        ("preempted in the fleet", str(lived["preempted"]), str(other["preempted"])),
    ]
    output.console().print(output.table("", ("", "WITHOUT RULE#", "WITH RULE#"), figures))
    for assumption in report["assumptions"]:
        output.say("", note=f"assumed: {assumption}")
