"""`raftalloc replay`: run a workload trace in a local simulation or against a cluster.

A normal run prints one report. `--table` compares scheduling settings on the same trace,
`--elastic` compares the fleet with elastic pools, and `--protocol fgd` compares placement policies
with published GPU packing results.
"""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.simulation.replay.comparison import run_table
from raftalloc.cli.commands.simulation.replay.elastic import run_elastic
from raftalloc.cli.commands.simulation.replay.options import (
    PreemptAction,
    ReplayOptions,
    validate_options,
    warn,
)
from raftalloc.cli.commands.simulation.replay.protocol import run_protocol
from raftalloc.cli.commands.simulation.replay.single import run_single
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.core.model.commands import COUNT_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.replay.live import pacing
from raftalloc.replay.traces import sampling
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.mismatches import find_mismatches
from raftalloc.replay.traces.tasks import use_time_limit
from raftalloc.replay.traces.workload import make_workload

if TYPE_CHECKING:
    from raftalloc.replay.traces.fleet import NodeSpec
    from raftalloc.replay.traces.tasks import Task
    from raftalloc.replay.traces.workload import Workload


@cluster_command
def replay(
    connection: Connection,
    trace: Annotated[
        str,
        typer.Argument(
            metavar="TRACE",
            help="CSV file with the columns job_id, submit_time_s, duration_s, cpu_milli and memory_mib; "
            "Standard Workload Format; or `sacct -P` output. May be gzipped.",
        ),
    ],
    options: ReplayOptions,
) -> None:
    """Replay a workload trace and report wait times, rejections and utilization.

    Press Ctrl-C once to stop and print a partial report, or twice to exit
    immediately.
    """
    options = replace(options, embedded=options.embedded or options.elastic)
    validate_options(options)
    fleet = sampling.sample_every(read_fleet(options.nodes, warn=warn), options.nodes_every)
    skipped = Counter[str]()
    tasks = list(read_trace(trace, limit=options.limit, warn=warn, skipped=skipped))
    tasks = _prepare_tasks(tasks, options, fleet)
    if options.protocol is not None:
        run_protocol(connection, fleet, tasks, options)
        return
    sample = _describe_sample(trace, options, tasks, fleet)
    if options.table:
        run_table(connection, fleet, tasks, options, sample)
        return
    workload = _build_workload(trace, options, tasks)
    workload.skipped.update(skipped)
    run = run_elastic if options.elastic else run_single
    run(connection, fleet, workload, options, sample)


def _build_workload(trace: str, options: ReplayOptions, tasks: list[Task]) -> Workload:
    workload = make_workload(
        tasks,
        policy=int(options.placement.message),
        gangs=options.gangs,
        members_max=COUNT_MAX if options.embedded else pacing.MEMBERS_MAX,
        requeue=options.on_preempt is PreemptAction.REQUEUE,
    )
    if not workload.submissions:
        raise InvalidRequest(
            trace, "contains no requests", "include at least one row with a demand"
        )
    return workload


def _prepare_tasks(tasks: list[Task], options: ReplayOptions, fleet: list[NodeSpec]) -> list[Task]:
    """Apply time limits, sampling and load scaling."""
    for message in find_mismatches(tasks, fleet):
        warn(message)
    if options.time_limits:
        tasks = list(map(use_time_limit, tasks))
        if unlimited := sum(not task.limit_ms for task in tasks):
            warn(
                f"{output.pluralize(unlimited, 'row')} without a time limit will request no duration"
            )
    if options.every > 1:
        tasks = sampling.sample_every(sampling.sort_by_submit_time(tasks), options.every)
    return tasks if options.load is None else sampling.scale_to_load(tasks, fleet, options.load)


def _describe_sample(
    trace: str, options: ReplayOptions, tasks: list[Task], fleet: list[NodeSpec]
) -> dict[str, Any]:
    """Describe the sampled trace and fleet for the report."""
    return {
        "trace": Path(trace).name,
        "trace_rows": len(tasks),
        "tasks": sum(task.count for task in tasks),
        "every": options.every,
        "nodes": len(fleet),
        "nodes_every": options.nodes_every,
        "load_percent": round(100 * sampling.offered_load(tasks, fleet), 1),
    }
