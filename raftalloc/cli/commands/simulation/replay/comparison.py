"""`raftalloc replay --table`: compare scheduling settings on the same trace."""

from typing import TYPE_CHECKING, Any

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.simulation.replay.formatting import (
    format_jobs,
    format_minutes,
    format_waits,
)
from raftalloc.cli.commands.simulation.replay.options import ReplayOptions, queue_settings
from raftalloc.cli.connection import Connection
from raftalloc.cli.output import Exit
from raftalloc.cli.progress import ProgressBar
from raftalloc.core.model.commands import UNCHANGED, SetQueue
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.workload import make_workload

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.replay.offline.comparison import Variant
    from raftalloc.replay.traces.fleet import NodeSpec
    from raftalloc.replay.traces.tasks import Task


def run_table(
    connection: Connection,
    fleet: list[NodeSpec],
    tasks: list[Task],
    options: ReplayOptions,
    sample: Mapping[str, Any],
) -> None:
    """Simulate the baseline and each single-setting variant, and print one row per run.

    After Ctrl-C, only completed runs are printed.
    """
    from raftalloc.replay.offline.comparison import build_row, variants
    from raftalloc.replay.offline.runner import OfflineReplay

    base = _baseline_variant(int(options.placement.message), queue_settings(options))
    rows: list[dict[str, Any]] = []
    all_variants = list(variants(len({task.priority for task in tasks}), base=base))
    with ProgressBar() as progress_bar:
        for number, variant in enumerate(all_variants, 1):
            workload = make_workload(tasks, policy=variant.policy, gangs=options.gangs)
            run = OfflineReplay(fleet, workload, queue=variant.queue_command())
            note = f"{number} of {len(all_variants)}: {', '.join(variant.settings().values())}"
            total = workload.members

            def progress(submitted: int, _at_ms: int, total: int = total, note: str = note) -> None:
                progress_bar.show("replaying", submitted, total, note)

            if not run.run(progress, lambda: progress_bar.stopped):
                break
            facts = run.run_info(policy=variant.settings()["policy"], finished=True)
            rows.append(build_row(variant, build_report(run.tally, facts)))
    report = {**sample, "rows": rows, "interrupted": len(rows) < len(all_variants)}
    if connection.as_json:
        output.show_json(report)
    else:
        _print_comparison(report)
    if report["interrupted"]:
        raise typer.Exit(int(Exit.INTERRUPTED))


def _baseline_variant(policy: int, queue: SetQueue) -> Variant:
    """Build the baseline variant, using a new cluster's defaults for omitted settings."""
    from raftalloc.replay.offline.comparison import Variant

    defaults = Variant(policy)
    return Variant(
        policy,
        queue.order if queue.order != UNCHANGED else defaults.order,
        queue.backfill if queue.backfill != UNCHANGED else defaults.backfill,
        queue.preemption if queue.preemption != UNCHANGED else defaults.preemption,
        queue.ageing_ms,
    )


def _print_comparison(report: Mapping[str, Any]) -> None:
    from raftalloc.replay.offline.comparison import describe_difference

    rows = report["rows"]
    if not rows:
        return
    priorities = list(dict.fromkeys(name for row in rows for name in row["waits_s"]))
    kinds = list(rows[0]["utilisation"])
    columns = (
        "SETTINGS",
        *(f"{name} p50/p90/p99#" for name in priorities),
        *(f"{kind}#" for kind in kinds),
        "MEAN/MAX WAIT#",
        "SLOWDOWN#",
        "PREEMPTED/GRANT#",
        "WASTED MINUTES#",
        "WAITING#",
    )
    table_rows = [
        (
            describe_difference(row, rows[0]) if number else describe_difference(row, row),
            *(format_waits(row["waits_s"].get(name)) for name in priorities),
            *(f"{row['utilisation'][kind]:.1%}" for kind in kinds),
            *format_jobs(row["jobs"]),
            f"{row['preempted_per_grant']:.4f}" if row["preempted"] else "-",
            format_minutes(row["wasted_minutes"]) or "-",
            f"{row['waiting']:,}",
        )
        for number, row in enumerate(rows)
    ]
    title = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in report.items()
                     if name not in ("rows", "interrupted"))  # fmt: skip
    output.print_table(output.table(title, columns, table_rows))
