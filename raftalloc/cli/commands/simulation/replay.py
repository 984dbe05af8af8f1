"""`raftalloc replay`: run a workload trace in a local simulation or against a cluster.

A normal run prints one report. `--table` compares scheduling settings on the same trace,
`--elastic` compares the fleet with elastic pools, and `--protocol fgd` compares placement policies
with published GPU packing results.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.arguments import Policy
from raftalloc.cli.commands.simulation import elastic as replay_elastic
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.output import Exit, format_duration
from raftalloc.cli.progress import ProgressBar
from raftalloc.client.model.queue import choice_number
from raftalloc.core.model.commands import (
    BALANCED,
    BEST_FIT,
    COUNT_MAX,
    FGD,
    FIRST_FIT,
    LEAST_WASTE,
    POLICY_NAMES,
    UNCHANGED,
    SetQueue,
)
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.replay.chart import render_svg
from raftalloc.replay.live import pacing
from raftalloc.replay.live.connection import Connection as GroupConnection
from raftalloc.replay.live.runner import ClusterReplay, default_speed
from raftalloc.replay.offline.comparison import wasted_minutes
from raftalloc.replay.report import build_report
from raftalloc.replay.traces import sampling
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.mismatches import find_mismatches
from raftalloc.replay.traces.tasks import use_time_limit
from raftalloc.replay.traces.workload import make_workload
from raftalloc.values.settings import Backfill, Order, Preemption
from raftalloc.values.times import to_duration_ms

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.replay.offline.comparison import Variant
    from raftalloc.replay.traces.fleet import NodeSpec
    from raftalloc.replay.traces.tasks import Task
    from raftalloc.replay.traces.workload import Workload

CALL_SECONDS_MIN: Final = 60.0
"""Minimum call timeout, long enough to ride out elections and restarts."""

LEFTOVER_NODES_SHOWN: Final = 10
"""Maximum number of leftover nodes listed on stderr."""

_SPARKLINE_CHARS: Final = " ▁▂▃▄▅▆▇█"
_SPARKLINE_WIDTH: Final = 48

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


class Protocol(StrEnum):
    """A published packing benchmark."""

    FGD = "fgd"


class PreemptAction(StrEnum):
    """Handling of a preempted task."""

    ASK = "ask"
    REQUEUE = "requeue"
    END = "end"


@dataclass(frozen=True, slots=True)
class ReplayOptions:
    """Option group for `raftalloc replay`."""

    nodes: Annotated[
        str,
        typer.Option(
            metavar="FILE|uniform:N,cpu=C,memory=G",
            help="CSV file with the columns node_id, cpu_milli and memory_mib, or N identical nodes.",
        ),
    ]
    embedded: Annotated[
        bool, typer.Option("--embedded", help="Simulate locally; no cluster is needed.")
    ] = False
    speed: Annotated[
        float | None,
        typer.Option(
            metavar="X",
            help="Trace seconds per real second (cluster only). Default: fit the trace into ten minutes.",
        ),
    ] = None
    policy: Annotated[
        Policy | None,
        typer.Option(help="Placement policy. Default: best_fit, or five policies with --protocol."),
    ] = None
    order: Annotated[
        Order | None,
        typer.Option(help="Queue order (simulation only). Default: that of a new cluster."),
    ] = None
    backfill: Annotated[Backfill | None, typer.Option(help="Backfill mode (simulation only).")] = (
        None
    )
    ageing: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="Ageing interval; 0 disables ageing (simulation only)."
        ),
    ] = ""
    time_limits: Annotated[
        bool,
        typer.Option(
            "--time-limits",
            help="Request each job's time limit, and release at its real end (simulation only).",
        ),
    ] = False
    preemption: Annotated[
        Preemption | None, typer.Option(help="Preemption mode (simulation only).")
    ] = None
    on_preempt: Annotated[
        PreemptAction | None,
        typer.Option(
            help="Resubmit (ask), requeue or end preempted tasks (simulation only). Default: ask."
        ),
    ] = None
    table: Annotated[
        bool,
        typer.Option(
            "--table", help="Simulate each policy, queue order and backfill mode, and compare them."
        ),
    ] = False
    elastic: Annotated[
        bool,
        typer.Option(
            "--elastic",
            help="Simulate the fleet and elastic pools of the same nodes, and compare node-hours and waits.",
        ),
    ] = False
    every: Annotated[
        int, typer.Option(metavar="N", min=1, help="Use every Nth trace row, in time order.")
    ] = 1
    nodes_every: Annotated[
        int, typer.Option(metavar="N", min=1, help="Use every Nth node of the fleet.")
    ] = 1
    load: Annotated[
        float | None,
        typer.Option(
            metavar="PERCENT",
            min=0.001,
            help="Scale arrival times so that demand is this percentage of fleet capacity.",
        ),
    ] = None
    gangs: Annotated[
        bool, typer.Option("--gangs", help="Schedule the tasks of each row as a gang: all or none.")
    ] = False
    limit: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Read only the first N trace rows.")
    ] = None
    verify: Annotated[
        bool,
        typer.Option(
            "--verify",
            help="Rebuild the state from events and check its invariants (simulation only).",
        ),
    ] = False
    keep: Annotated[
        bool,
        typer.Option("--keep", help="Keep the nodes and allocations afterwards (cluster only)."),
    ] = False
    protocol: Annotated[
        Protocol | None,
        typer.Option(
            help="Run a published benchmark instead: fgd fills the fleet and measures GPU allocation."
        ),
    ] = None
    seeds: Annotated[
        int, typer.Option(metavar="N", min=1, max=100, help="Runs per policy, with --protocol.")
    ] = 3
    picture: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.svg",
            dir_okay=False,
            help="Write a chart of utilization over time to this file.",
        ),
    ] = None

    @property
    def placement(self) -> Policy:
        """The policy of a single run."""
        return self.policy or Policy.BEST_FIT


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
    _validate_options(options)
    fleet = sampling.sample_every(read_fleet(options.nodes, warn=_warn), options.nodes_every)
    tasks = _load_tasks(trace, options, fleet)
    if options.protocol is not None:
        for name in _IGNORED_BY_PROTOCOL:
            if getattr(options, name):
                _warn(f"--{name.replace('_', '-')} has no effect with --protocol")
        policies = [int(options.policy.message)] if options.policy else BENCHMARK_POLICIES
        run_protocol(connection, fleet, tasks, policies, seeds=options.seeds)
        return
    if options.table:
        base = baseline_variant(int(options.placement.message), _queue_settings(options))
        sample = _describe_sample(trace, options, tasks, fleet)
        run_table(connection, fleet, tasks, base, gangs=options.gangs, sample=sample)
        return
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
    if options.elastic:
        settings = _offline_settings(options)
        report = replay_elastic.compare_fleets(fleet, workload, str(options.placement), settings)
        report["sample"] = _describe_sample(trace, options, tasks, fleet)
        replay_elastic.report_and_exit(report, _format_waits, as_json=connection.as_json)
        return
    failure: RaftallocError | None = None
    with ProgressBar() as progress_bar:
        if options.embedded:
            report = _run_embedded(fleet, workload, options, progress_bar)
        else:
            report, failure = _run_on_cluster(connection, fleet, workload, options, progress_bar)
    report["gangs"] = options.gangs
    report["sample"] = _describe_sample(trace, options, tasks, fleet)
    if options.picture is not None:
        series = report["utilisation_over_time"]
        svg = render_svg(
            f"{Path(trace).name}: utilization",
            series["step_s"],
            series["kinds"],
        )
        options.picture.write_text(svg, encoding="utf-8")
    _report_and_exit(connection, report, failure)


def _warn(message: str) -> None:
    output.print_line(f"warning: {message}", error=True)


def _validate_options(options: ReplayOptions) -> None:
    """Raise `InvalidRequest` for invalid option combinations."""
    for name in ("table", "protocol", "picture", "speed", "keep"):
        if options.elastic and getattr(options, name):
            raise InvalidRequest(name, "cannot be combined with --elastic", "omit one of them")
    if options.embedded and (options.speed is not None or options.keep):
        name = "keep" if options.keep else "speed"
        raise InvalidRequest(name, "cannot be combined with --embedded", "omit one of them")
    queue = (options.order, options.backfill, options.preemption)
    if not (options.embedded or options.table) and any(setting is not None for setting in queue):
        remedy = "add --embedded, or configure the cluster with `raftalloc queue set`"
        raise InvalidRequest(
            "order, backfill, preemption", "apply only to embedded replays", remedy
        )
    for name in ("ageing", "time_limits"):
        if getattr(options, name) and not (options.embedded or options.table):
            raise InvalidRequest(name, "applies only to embedded replays", "add --embedded")
    if options.on_preempt is not None and (
        options.table or not options.embedded or options.preemption is not Preemption.LOWER_PRIORITY
    ):
        problem = "applies only to an embedded replay with preemption"
        remedy = "add --embedded --preemption lower_priority, and omit --table"
        raise InvalidRequest("on_preempt", problem, remedy)
    if options.table and (options.verify or options.keep or options.picture or options.protocol):
        problem = "cannot be combined with --verify, --keep, --picture or --protocol"
        raise InvalidRequest("table", problem, "omit one of them")
    if options.verify and not options.embedded:
        raise InvalidRequest(
            "verify", "needs --embedded", "to check a cluster, run `raftalloc status --digest`"
        )
    if options.speed is not None and not 0 < options.speed < 1e9:
        raise InvalidRequest(
            "speed", f"{options.speed} is not a valid speed", "use a number above 0 and below 1e9"
        )


def _load_tasks(trace: str, options: ReplayOptions, fleet: list[NodeSpec]) -> list[Task]:
    """Read the trace, then apply sampling and load scaling."""
    tasks = list(read_trace(trace, limit=options.limit, warn=_warn))
    for message in find_mismatches(tasks, fleet):
        _warn(message)
    if options.time_limits:
        tasks = list(map(use_time_limit, tasks))
        if unlimited := sum(not task.limit_ms for task in tasks):
            _warn(
                f"{output.pluralize(unlimited, 'row')} without a time limit will request no duration"
            )
    if options.every > 1:
        tasks = sampling.sample_every(sampling.sort_by_submit_time(tasks), options.every)
    return tasks if options.load is None else sampling.scale_to_load(tasks, fleet, options.load)


def _queue_settings(options: ReplayOptions) -> SetQueue:
    """Build the queue settings, leaving omitted options unchanged."""
    return SetQueue(
        order=choice_number(options.order) if options.order else UNCHANGED,
        backfill=choice_number(options.backfill) if options.backfill else UNCHANGED,
        preemption=choice_number(options.preemption) if options.preemption else UNCHANGED,
        ageing_ms=to_duration_ms(options.ageing, field="ageing") if options.ageing else UNCHANGED,
    )


def _offline_settings(options: ReplayOptions) -> dict[str, Any]:
    """Build the keyword arguments of `OfflineReplay`."""
    return {
        "queue": _queue_settings(options),
        "keep_blocks": options.verify,
        "on_preempt": (options.on_preempt or PreemptAction.ASK).value,
    }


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


def _run_embedded(
    fleet: list[NodeSpec], workload: Workload, options: ReplayOptions, progress_bar: ProgressBar
) -> dict[str, Any]:
    # Deferred: numpy and the core are slow to import.
    from raftalloc.replay.offline.runner import OfflineReplay

    run = OfflineReplay(fleet, workload, **_offline_settings(options))

    def progress(submitted: int, at_ms: int) -> None:
        note = f"at {output.format_duration(at_ms)} of the trace"
        progress_bar.show("replaying", submitted, workload.members, note)

    finished = run.run(progress, lambda: progress_bar.stopped)
    return build_report(run.tally, run.run_info(policy=str(options.placement), finished=finished))


def _run_on_cluster(
    connection: Connection,
    fleet: list[NodeSpec],
    workload: Workload,
    options: ReplayOptions,
    progress_bar: ProgressBar,
) -> tuple[dict[str, Any], RaftallocError | None]:
    """Replay against a cluster. Return the report and the error that stopped it, if any."""

    async def run_replay() -> tuple[dict[str, Any], RaftallocError | None]:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        progress_bar.on_stop = lambda: loop.call_soon_threadsafe(stop.set)
        timeout = max(connection.timeout, CALL_SECONDS_MIN)
        tls = connection.tls()
        async with GroupConnection(connection.endpoints, tls=tls, timeout=timeout) as cluster:
            speed = options.speed or default_speed(workload)
            run = ClusterReplay(cluster, fleet, workload, speed=speed, keep=options.keep)
            finished = False
            failure = None
            try:
                finished = await run.run(progress_bar.show, stop)
            except RaftallocError as error:
                if isinstance(error, InvalidRequest) and not run.started:
                    raise  # Nothing has run, so there is no report.
                failure = error
            facts = run.run_info(policy=str(options.placement), finished=finished)
            return build_report(run.verifier.tally, facts), failure

    return asyncio.run(run_replay())


def _report_and_exit(
    connection: Connection, report: dict[str, Any], failure: RaftallocError | None
) -> None:
    """Print the report and exit with a non-zero code if the replay failed."""
    if failure is not None:
        report["error"] = output.error_record(failure)
    if connection.as_json:
        output.show_json(report)
    else:
        print_report(report)
        if failure is not None:
            output.show_error(failure, as_json=False)
    _print_leftover_nodes(report.get("nodes_left", {}), failure)
    if failure is not None:
        raise typer.Exit(int(output.exit_code_for(failure)))
    if report["interrupted"]:
        raise typer.Exit(int(Exit.INTERRUPTED))
    if report["lost"] or report.get("duplicated") or report.get("violations"):
        raise typer.Exit(int(Exit.FAILURE))


def _print_leftover_nodes(commands: dict[str, str], failure: RaftallocError | None) -> None:
    """Print, on stderr, the commands that remove the replay's leftover nodes."""
    if not commands:
        return
    nodes = output.pluralize(len(commands), "node")
    reason = "cordoned, in use by other clients" if failure is None else "cleanup did not run"
    output.print_line(
        f"{nodes} left behind by the replay ({reason}). To clean up, run:", error=True
    )
    for command in list(commands.values())[:LEFTOVER_NODES_SHOWN]:
        output.print_line(f"  {command}", error=True)
    if len(commands) > LEFTOVER_NODES_SHOWN:
        output.print_line(
            "", note=f"showing the first {LEFTOVER_NODES_SHOWN}; --json reports all", error=True
        )


def print_report(report: Mapping[str, Any]) -> None:
    """Print the summary, wait time and utilization tables."""
    console = output.console()
    console.print(output.table("replay", ("", ""), _summary_rows(report)), "")
    waits = [
        (priority, *(_format_seconds(wait[name]) for name in ("p50", "p90", "p99")))
        for priority, wait in report["waits_s"].items()
    ]
    console.print(output.table("waits", ("priority", "p50#", "p90#", "p99#"), waits), "")
    series = report["utilisation_over_time"]["kinds"]
    kinds = [
        (kind, f"{mean:.1%}", f"{report['utilisation_peak'][kind]:.1%}", sparkline(series[kind]))
        for kind, mean in report["utilisation"].items()
    ]
    console.print(
        output.table("utilisation", ("kind", "mean#", "peak#", "over time (scaled to peak)"), kinds)
    )


def _summary_rows(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    rows = [
        ("mode", f"{report['mode']}, {report['policy']}" + (", gangs" * report["gangs"])),
        ("submitted", f"{report['submitted']:,} tasks in {report['rows']:,} rows"),
        ("placed", f"{report['placed']:,}"),
        ("rejected", _format_counts(report["rejected"])),
        ("skipped", _format_counts(report["skipped"])),
        ("still waiting", f"{report['waiting']:,}"),
        ("preempted", f"{report['preempted']:,}"),
        ("lost", f"{report['lost']:,}"),
        (
            "replayed",
            _format_seconds(report["trace_s"]) + f" in {_format_seconds(report['wall_s'])}",
        ),
        ("allocations/s", f"{report['allocations_per_s']:,.0f}"),
    ]
    if (jobs := report.get("jobs")) and jobs["started"]:
        mean, longest = (_format_seconds(jobs[name]) for name in ("mean_wait_s", "max_wait_s"))
        rows.append(("wait per job", f"mean {mean}, maximum {longest}"))
        rows.append(("bounded slowdown", f"{jobs['bounded_slowdown']:,.2f}"))
    if report.get("wasted_ms"):
        rows.append(("wasted minutes", format_minutes(wasted_minutes(report))))
    if report["gpu_allocated_percent"] is not None:
        rows.append(("GPUs allocated", f"{report['gpu_allocated_percent']:.2f} % at peak"))
    if report["mode"] == "group":
        rows.append(("speed", f"{report['speed']:,.1f}, maximum lag {report['behind_s']} s"))
        rows.append(("failovers", f"{report['failovers']:,}, {report['retries']:,} retries"))
    if "violations" in report:
        rows.append(("violations", "; ".join(report["violations"]) or "none"))
    if report["interrupted"]:
        rows.append(("interrupted", "results are partial"))
    return rows


def format_minutes(minutes: Mapping[str, float]) -> str:
    """Format unit-minutes per resource kind."""
    return ", ".join(f"{kind} {spent:,.0f}" for kind, spent in minutes.items())


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {reason}" for reason, count in counts.items()) or "none"


def _format_seconds(seconds: float) -> str:
    return format_duration(round(seconds * 1000)) if seconds else "0s"


def sparkline(shares: Sequence[float]) -> str:
    """Draw a series as a sparkline. Each character is a bucket mean, scaled to the largest."""
    if not shares:
        return ""
    width = min(_SPARKLINE_WIDTH, len(shares))
    cuts = [len(shares) * column // width for column in range(width + 1)]
    means = [sum(shares[first:end]) / (end - first) for first, end in pairwise(cuts)]
    top = max(means)
    return "".join(_SPARKLINE_CHARS[round(8 * mean / top)] for mean in means) if top > 0 else ""


def run_table(
    connection: Connection,
    fleet: list[NodeSpec],
    tasks: list[Task],
    base: Variant,
    *,
    gangs: bool,
    sample: Mapping[str, Any],
) -> None:
    """Simulate the baseline and each single-setting variant, and print one row per run.

    After Ctrl-C, only completed runs are printed.
    """
    from raftalloc.replay.offline.comparison import build_row, variants
    from raftalloc.replay.offline.runner import OfflineReplay
    from raftalloc.replay.report import build_report
    from raftalloc.replay.traces.workload import make_workload

    rows: list[dict[str, Any]] = []
    all_variants = list(variants(len({task.priority for task in tasks}), base=base))
    with ProgressBar() as progress_bar:
        for number, variant in enumerate(all_variants, 1):
            workload = make_workload(tasks, policy=variant.policy, gangs=gangs)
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


def baseline_variant(policy: int, queue: SetQueue) -> Variant:
    """Build the baseline variant, using a new cluster's defaults for omitted settings."""
    from raftalloc.core.model.commands import UNCHANGED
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
            *(_format_waits(row["waits_s"].get(name)) for name in priorities),
            *(f"{row['utilisation'][kind]:.1%}" for kind in kinds),
            *replay_elastic.format_jobs(row["jobs"]),
            f"{row['preempted_per_grant']:.4f}" if row["preempted"] else "-",
            format_minutes(row["wasted_minutes"]) or "-",
            f"{row['waiting']:,}",
        )
        for number, row in enumerate(rows)
    ]
    title = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in report.items()
                     if name not in ("rows", "interrupted"))  # fmt: skip
    output.print_table(output.table(title, columns, table_rows))


def _format_waits(waits: Mapping[str, float] | None) -> str:
    if waits is None:
        return "-"
    return " / ".join(
        output.format_duration(round(waits[name] * 1000)) if waits[name] else "0s"
        for name in ("p50", "p90", "p99")
    )


def run_protocol(
    connection: Connection,
    fleet: list[NodeSpec],
    tasks: Sequence[Task],
    policies: Sequence[int],
    *,
    seeds: int,
) -> None:
    """Run the FGD benchmark for each policy with seeds 1 to `seeds`, and print the results."""
    from raftalloc.replay.offline.fgd_benchmark import (
        PUBLISHED,
        PUBLISHED_FOR,
        run_packing,
        summarize_runs,
    )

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
