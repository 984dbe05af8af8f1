"""`raftalloc quota rule`: manage and simulate automatic quota adjustments."""

import asyncio
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.cli.commands.simulation import policy
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.key_options import KeyOptions
from raftalloc.cli.progress import ProgressBar
from raftalloc.client.model.adjustments import (
    format_adjustment,
    format_change,
    format_reasons,
    parse_adjustment,
)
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
_DEFAULT_TRIAL_NAME: Final = "tried"


@app.command("add")
@cluster_command
def add_rule(connection: Connection, quota: Quota, name: Name, rule: Rule) -> None:
    """Add an adjustment rule to a quota, replacing any rule of the same name.

    Preview its effect with `raftalloc quota rule try`.
    """
    message = parse_adjustment(name, rule, field="RULE")
    response = connection.call(lambda client: quotas.put_adjustment(client.quotas, quota, message))
    connection.show(response, lambda: show_rules([response.quota]))


@app.command("remove")
@cluster_command
def remove_rule(connection: Connection, quota: Quota, name: Name) -> None:
    """Remove a rule and revert its adjustments immediately."""
    response = connection.call(lambda client: quotas.remove_adjustment(client.quotas, quota, name))
    connection.show(
        response, lambda: output.print_line(f"{name} is removed", note=f"index {response.index}")
    )


@app.command("list")
@cluster_command
def list_rules(
    connection: Connection,
    under: Annotated[
        str, typer.Argument(metavar="QUOTA", help="List only this quota and its descendants.")
    ] = "",
) -> None:
    """List rules with their active adjustments and last and next firing times."""
    request = quotas_pb2.ListQuotasRequest(under=under)
    response = connection.call(lambda client: client.quotas.list_quotas(request))

    def print_text() -> None:
        show_rules(response.quotas)
        if not any(quota.adjusted for quota in response.quotas):
            output.print_line("no rules found", note="raftalloc quota rule add")

    connection.show(response, print_text)


def show_rules(quotas: Sequence[quotas_pb2.QuotaUsage]) -> None:
    """Print the adjustment rules of the quotas, if any."""
    rows = [row for quota in quotas for row in _rule_rows(quota)]
    if rows:
        output.print_table(output.table("", _COLUMNS, rows, ("DUE", "FIRED")))


def _rule_rows(quota: quotas_pb2.QuotaUsage) -> Iterator[tuple[str, ...]]:
    rules = {rule.name: format_adjustment(rule) for rule in quota.allowance.adjustments}
    for status in quota.adjusted:
        until = (
            f"until {output.format_brief_time(status.until_ms)}"
            if status.until_ms
            else "until the rule is removed"
        )
        yield (
            quota.agent_type,
            status.name,
            rules[status.name],
            f"{output.pluralize(status.steps, 'step')} {until}" if status.steps else "-",
            output.format_relative_time(status.fired_ms),
            output.format_relative_time(status.due_ms),
        )


@app.command("try")
@cluster_command
def try_rule(
    connection: Connection,
    keys: KeyOptions,
    quota: Quota,
    rule: Rule,
    name: Annotated[
        str, typer.Option(help="Rule name. The simulation replaces any existing rule of this name.")
    ] = _DEFAULT_TRIAL_NAME,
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
    from raftalloc.replay.counterfactual.quota_trial import QuotaTrial
    from raftalloc.replay.counterfactual.runner import Overrides

    change = Overrides(
        trial=QuotaTrial.from_proto(quota, parse_adjustment(name, rule, field="RULE"))
    )
    if not directory:  # Fail fast on an unknown quota, before replaying a long log.
        request = quotas_pb2.GetQuotaUsageRequest(agent_type=quota)
        connection.call(lambda client: client.quotas.get_quota_usage(request))
    with ProgressBar() as progress_bar:
        progress_bar.on_stop = policy.abort_evaluation
        report = asyncio.run(
            policy.run_evaluation(connection, change, directory, since, progress_bar, keys=keys)
        )
    if connection.as_json:
        return output.show_json(report)
    return _print_trial(report)


def _print_trial(report: Mapping[str, Any]) -> None:
    without_rule = report["quota"]["lived"]
    with_rule = report["quota"]["other"]
    span = output.format_duration(report["to_ms"] - report["from_ms"])
    times = output.pluralize(with_rule["fired"], "time")
    output.print_line(
        f"in {span} it would have fired {times}"
        if with_rule["fired"]
        else f"in {span} it would never have fired"
    )
    rows = [
        (
            output.format_brief_time(adjustment["at_ms"]),
            format_change(adjustment),
            format_reasons(adjustment) or adjustment["reason"].lower(),
        )
        for adjustment in with_rule["adjusted"]
    ]
    if rows:
        output.print_table(output.table("", ("TIME", "CHANGE", "REASON"), rows))
    baseline = report["lived"]
    counterfactual = report["other"]
    kinds = dict.fromkeys((*without_rule["used"], *with_rule["used"]))
    statistics = [
        ("granted", str(without_rule["granted"]), str(with_rule["granted"])),
        ("waiting at the end", str(without_rule["waiting"]), str(with_rule["waiting"])),
        (
            "waits mean / p50 / p99",
            *(policy.format_waits(run["waits_s"]) for run in (without_rule, with_rule)),
        ),
        *(
            (
                f"{kind} on average",
                *(f"{run['used'].get(kind, 0):.2f}" for run in (without_rule, with_rule)),
            )
            for kind in kinds
        ),
        *(
            (
                f"fleet {kind} used",
                *(
                    policy.format_percent(run["utilisation"], kind)
                    for run in (baseline, counterfactual)
                ),
            )
            for kind in dict.fromkeys((*baseline["utilisation"], *counterfactual["utilisation"]))
        ),
        ("preempted in the fleet", str(baseline["preempted"]), str(counterfactual["preempted"])),
    ]
    output.print_table(output.table("", ("", "WITHOUT RULE#", "WITH RULE#"), statistics))
    for assumption in report["assumptions"]:
        output.print_line("", note=f"assumed: {assumption}")
