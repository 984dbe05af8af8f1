"""`raftalloc policy`: counterfactual replay of the log under different settings."""

import asyncio
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.cli import arguments, output
from raftalloc.cli.arguments import Policy
from raftalloc.cli.connection import Connection, cluster_command, cluster_now_ms, open_client
from raftalloc.cli.key_options import KeyOptions
from raftalloc.cli.progress import ProgressBar
from raftalloc.client.model.queue import choice_number
from raftalloc.core.model.commands import UNCHANGED, SetQueue
from raftalloc.values.settings import Backfill, Order, Preemption, Reclaim

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.replay.counterfactual.runner import Overrides

app = typer.Typer(no_args_is_help=True, help="Compare scheduling policies on past requests.")


@app.command("evaluate")
@cluster_command
def evaluate(
    connection: Connection,
    keys: KeyOptions,
    policy: Annotated[
        Policy | None, typer.Option(help="Placement policy. Default: each request's own.")
    ] = None,
    queue_policy: Annotated[
        Order | None, typer.Option(help="Queue order. Default: as recorded.")
    ] = None,
    ageing: Annotated[
        str,
        typer.Option(
            metavar="DURATION",
            help="Wait per priority class after which a starved request goes first. Default: as recorded.",
        ),
    ] = "",
    backfill: Annotated[
        Backfill | None, typer.Option(help="Backfill mode. Default: as recorded.")
    ] = None,
    preemption: Annotated[
        Preemption | None, typer.Option(help="Preemption mode. Default: as recorded.")
    ] = None,
    reclaim: Annotated[
        Reclaim | None, typer.Option(help="Quota reclaim mode. Default: as recorded.")
    ] = None,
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
    """Replay past requests with different settings and compare the results.

    Does not change the cluster. With no settings, verifies that the replay
    reproduces the log byte for byte, and exits with 1 if it does not.
    """
    # Deferred: numpy and the core are slow to import.
    from raftalloc.replay.counterfactual.runner import Overrides

    change = Overrides(
        policy=int(policy.message) if policy else 0,
        queue=SetQueue(
            order=choice_number(queue_policy) if queue_policy else UNCHANGED,
            ageing_ms=arguments.parse_duration(ageing, field="ageing") if ageing else UNCHANGED,
            backfill=choice_number(backfill) if backfill else UNCHANGED,
            preemption=choice_number(preemption) if preemption else UNCHANGED,
            reclaim=choice_number(reclaim) if reclaim else UNCHANGED,
        ),
    )
    with ProgressBar() as progress_bar:
        progress_bar.on_stop = abort_evaluation
        report = asyncio.run(
            run_evaluation(connection, change, directory, since, progress_bar, keys=keys)
        )
    if connection.as_json:
        output.show_json(report)
    else:
        _print_comparison(report)
    if change == Overrides() and not report["same"]:
        raise typer.Exit(int(output.Exit.FAILURE))


def abort_evaluation() -> None:
    """Abort the evaluation on the first Ctrl-C."""
    raise KeyboardInterrupt


async def run_evaluation(
    connection: Connection,
    change: Overrides,
    directory: str,
    since: str,
    progress_bar: ProgressBar,
    *,
    keys: KeyOptions,
) -> dict[str, Any]:
    """Return the baseline and counterfactual statistics from a data directory or the cluster.

    Raises:
        Compacted: The requested history is no longer retained.
        InvalidRequest: An argument is invalid.
    """
    from raftalloc.replay.counterfactual.runner import evaluate as compared
    from raftalloc.replay.counterfactual.source import ClusterSource, DirectorySource

    def progress(index: int, at_ms: int) -> None:
        progress_bar.show("evaluating", index, index, output.format_time(at_ms))

    if directory:
        history = DirectorySource(directory, keys.load())
        try:
            index, time_ms = _parse_since(since, await history.end_ms())
            return await compared(history, change, index=index, time_ms=time_ms, progress=progress)
        finally:
            await history.close()
    async with open_client(connection) as client:
        index, time_ms = _parse_since(since, await cluster_now_ms(client))
        cluster_history = ClusterSource(client)
        return await compared(
            cluster_history, change, index=index, time_ms=time_ms, progress=progress
        )


def _parse_since(since: str, now_ms: int) -> tuple[int, int]:
    """Parse `--since` into `(index, time_ms)`. Durations count back from `now_ms`."""
    if not since or since.isdecimal():
        return arguments.parse_id(since or "0", field="since"), 0
    return 0, arguments.parse_past_time(since, field="since", now_ms=now_ms)


def _print_comparison(report: Mapping[str, Any]) -> None:
    span = output.format_duration(report["to_ms"] - report["from_ms"])
    output.print_line(
        f"indices {report['from_index']} to {report['to_index']}, {span},"
        f" {output.pluralize(report['arrivals'], 'request')}"
    )
    if report["same"]:
        output.print_line("the replay matches the log byte for byte", note=report["chain"][:16])
    else:
        output.print_line(f"the replay diverges at index {report['diverged_at']}")
    baseline = report["lived"]
    counterfactual = report["other"]
    # The JSON keeps its released values, "as asked" and "as set".
    rows = [
        ("placement", "as requested", report["policy"].replace("as asked", "as requested")),
        ("queue", "as recorded", report["queue_policy"].replace("as set", "as recorded")),
        *((name, str(baseline[name]), str(counterfactual[name])) for name in _COUNTS),
        *(
            (name, _format_counts(baseline[name]), _format_counts(counterfactual[name]))
            for name in _REASONS
        ),
        *(
            _wait_row(priority, baseline, counterfactual)
            for priority in _union_keys(baseline, counterfactual, "waits_s")
        ),
        *(
            (
                f"used {kind}",
                format_percent(baseline["utilisation"], kind),
                format_percent(counterfactual["utilisation"], kind),
            )
            for kind in _union_keys(baseline, counterfactual, "utilisation")
        ),
        (
            "Jain's index",
            f"{baseline['fairness']['jain']:.3f}",
            f"{counterfactual['fairness']['jain']:.3f}",
        ),
        *_share_rows(
            baseline["fairness"]["dominant_share"], counterfactual["fairness"]["dominant_share"]
        ),
    ]
    output.print_table(output.table("", ("", "BASELINE#", "SIMULATED#"), rows))
    for assumption in report["assumptions"]:
        output.print_line("", note=f"assumed: {assumption}")


_COUNTS = ("granted", "waiting", "live", "preempted")
_REASONS = ("refused", "withdrawn", "ended")


def _union_keys(
    baseline: Mapping[str, Any], counterfactual: Mapping[str, Any], name: str
) -> list[str]:
    """Return the ordered union of the keys under `name` in both runs."""
    return list(dict.fromkeys([*baseline[name], *counterfactual[name]]))


def _wait_row(
    priority: str, baseline: Mapping[str, Any], counterfactual: Mapping[str, Any]
) -> tuple[str, str, str]:
    name = f"waits {priority} mean / p50 / p99"
    return (
        name,
        format_waits(baseline["waits_s"].get(priority)),
        format_waits(counterfactual["waits_s"].get(priority)),
    )


def format_waits(waits: Mapping[str, float] | None) -> str:
    """Format wait times as `mean / p50 / p99`."""
    if waits is None:
        return "-"
    return " / ".join(
        output.format_duration(round(waits[name] * 1000)) if waits[name] else "0s"
        for name in ("mean", "p50", "p99")
    )


def _share_rows(
    baseline: Mapping[str, float], counterfactual: Mapping[str, float]
) -> list[tuple[str, str, str]]:
    names = dict.fromkeys([*baseline, *counterfactual])
    ranked = sorted(
        names, key=lambda name: -max(baseline.get(name, 0), counterfactual.get(name, 0))
    )[:10]
    return [
        (f"share of {name}", format_percent(baseline, name), format_percent(counterfactual, name))
        for name in ranked
    ]


def format_percent(shares: Mapping[str, float], name: str) -> str:
    """Format a share as a percentage, or a dash if it is missing."""
    return f"{shares[name]:.2%}" if name in shares else "-"


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in counts.items()) or "none"
