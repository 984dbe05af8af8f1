"""`raftalloc replay --elastic`: compare a fixed fleet with elastic pools of the same nodes."""

from typing import TYPE_CHECKING, Any, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.simulation.replay.formatting import format_jobs, format_waits
from raftalloc.cli.commands.simulation.replay.options import ReplayOptions, offline_settings
from raftalloc.cli.output import Exit, format_duration
from raftalloc.cli.progress import ProgressBar
from raftalloc.replay.report import build_report

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.cli.connection import Connection
    from raftalloc.replay.traces.fleet import NodeSpec
    from raftalloc.replay.traces.workload import Workload

_FIGURES: Final = (
    ("node-hours", "node_hours", ",.1f"),
    ("GPU-hours", "gpu_hours", ",.1f"),
    ("GPU-hours allocated", "allocated_gpu_hours", ",.1f"),
    ("hours metered", "hours", ",.1f"),
    ("nodes at peak", "peak_nodes", ","),
    ("nodes ordered", "orders", ","),
    ("placed", "placed", ","),
    ("still waiting", "waiting", ","),
    ("preempted", "preempted", ","),
)


def run_elastic(
    connection: Connection,
    fleet: list[NodeSpec],
    workload: Workload,
    options: ReplayOptions,
    sample: Mapping[str, Any],
) -> None:
    """Run both replays, print the comparison, and exit with a non-zero code if a run failed."""
    report = _compare_fleets(fleet, workload, str(options.placement), offline_settings(options))
    report["sample"] = sample
    if connection.as_json:
        output.show_json(report)
    elif report["runs"]:
        _print_table(report)
    if report["interrupted"]:
        raise typer.Exit(int(Exit.INTERRUPTED))
    if any(run["lost"] or run.get("violations") for run in report["runs"].values()):
        raise typer.Exit(int(Exit.FAILURE))


def _compare_fleets(
    fleet: Sequence[NodeSpec], workload: Workload, policy: str, settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Run both replays with `OfflineReplay`'s `settings`. After Ctrl-C, keep only completed runs."""
    # Deferred: numpy and the core are slow to import.
    from raftalloc.replay.offline import elastic

    pooled = elastic.ElasticReplay(fleet, workload, **settings)
    runs = {"fixed": elastic.MeteredReplay(fleet, workload, **settings), "elastic": pooled}
    reports: dict[str, dict[str, object]] = {}
    with ProgressBar() as progress_bar:
        for name, run in runs.items():

            def progress(submitted: int, _at_ms: int, name: str = name) -> None:
                progress_bar.show("replaying", submitted, workload.members, name)

            if not run.run(progress, lambda: progress_bar.stopped):
                break
            report = build_report(run.tally, run.run_info(policy=policy, finished=True))
            reports[name] = {**report, **run.costs(), "orders": pooled.orders}
    return {
        "pools": len(pooled.pools),
        "startup_s": elastic.STARTUP_MS // 1000,
        "cooldown_s": elastic.COOLDOWN_MS // 1000,
        "runs": reports,
        "interrupted": len(reports) < len(runs),
    }


def _print_table(report: Mapping[str, Any]) -> None:
    runs = list(report["runs"].values())
    rows = [(label, *(format(run[key], spec) for run in runs)) for label, key, spec in _FIGURES]
    rows += [
        (key, *(f"{sum(run[key].values()):,}" for run in runs)) for key in ("rejected", "skipped")
    ]
    rows += [
        (f"{name} wait p50/p90/p99", *(format_waits(run["waits_s"].get(name)) for run in runs))
        for name in dict.fromkeys(name for run in runs for name in run["waits_s"])
    ]
    labels = ("wait per job, mean/max", "bounded slowdown")
    rows += zip(labels, *(format_jobs(run["jobs"]) for run in runs), strict=True)
    if "violations" in runs[0]:
        rows.append(("violations", *("; ".join(run["violations"]) or "none" for run in runs)))
    title = (
        f"{output.pluralize(report['pools'], 'pool')}, "
        f"startup {format_duration(report['startup_s'] * 1000)}, "
        f"cooldown {format_duration(report['cooldown_s'] * 1000)}"
    )
    columns = ("", *(f"{name}#" for name in report["runs"]))
    output.print_table(output.table(title, columns, rows))
