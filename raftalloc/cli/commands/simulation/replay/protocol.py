"""`raftalloc replay --protocol fgd`: compare placement policies with published GPU packing results."""

from typing import TYPE_CHECKING, Any, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.simulation.replay.options import ReplayOptions, warn
from raftalloc.cli.connection import Connection
from raftalloc.cli.output import Exit
from raftalloc.cli.progress import ProgressBar
from raftalloc.core.model.commands import (
    BALANCED,
    BEST_FIT,
    FGD,
    FIRST_FIT,
    LEAST_WASTE,
    POLICY_NAMES,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.replay.traces.fleet import NodeSpec
    from raftalloc.replay.traces.tasks import Task

BENCHMARK_POLICIES = (FIRST_FIT, BEST_FIT, BALANCED, FGD, LEAST_WASTE)
_IGNORED_BY_PROTOCOL: Final = (
    "gangs",
    "load",
    "speed",
    "order",
    "backfill",
    "ageing",
    "time_limits",
    "preemption",
    "verify",
    "keep",
    "picture",
)


def run_protocol(
    connection: Connection,
    fleet: list[NodeSpec],
    tasks: Sequence[Task],
    options: ReplayOptions,
) -> None:
    """Run the FGD benchmark for each policy with seeds 1 to `options.seeds`, and print the results."""
    from raftalloc.replay.offline.fgd_benchmark import (
        PUBLISHED,
        PUBLISHED_FOR,
        run_packing,
        summarize_runs,
    )

    for name in _IGNORED_BY_PROTOCOL:
        if getattr(options, name):
            warn(f"--{name.replace('_', '-')} has no effect with --protocol")
    policies = [int(options.policy.message)] if options.policy else BENCHMARK_POLICIES
    seeds = options.seeds
    rows: list[dict[str, Any]] = []
    with ProgressBar() as progress_bar:
        for policy in policies:
            runs = []
            for seed in range(1, seeds + 1):
                if progress_bar.stopped:
                    raise typer.Exit(int(Exit.INTERRUPTED))
                note = f"{POLICY_NAMES[policy]}, seed {seed}"

                def progress(done: int, total: int, note: str = note) -> None:
                    progress_bar.show("packing", done, total, note)

                runs.append(run_packing(fleet, tasks, policy, seed, progress=progress))
            rows.append(summarize_runs(runs))
    published: list[dict[str, Any]] = [
        {"policy": name, "percent": percent} for name, percent in PUBLISHED
    ]
    report: dict[str, Any] = {
        "protocol": "fgd",
        "ties": "registration order, permuted once per seed",
        "published": published,
        "published_for": PUBLISHED_FOR,
        "policies": rows,
    }
    if connection.as_json:
        output.show_json(report)
        return
    table_rows = [("published", name, f"{percent:.2f}", "", "") for name, percent in PUBLISHED]
    table_rows += [
        (
            "here",
            str(row["policy"]),
            f"{row['percent']:.2f}",
            f"{row['least']:.2f}",
            f"{row['most']:.2f}",
        )
        for row in rows
    ]
    title = f"GPUs allocated, percent; {seeds} seeds"
    columns = ("", "policy", "mean#", "min#", "max#")
    output.print_table(output.table(title, columns, table_rows))
    output.print_line(f"The published figures apply only to {PUBLISHED_FOR}.")
