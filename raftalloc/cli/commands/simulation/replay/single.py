"""Replay a trace once, in a local simulation or against a cluster."""

import asyncio
from typing import TYPE_CHECKING, Any, Final

import typer

from raftalloc.cli import output
from raftalloc.cli.commands.simulation.replay.options import ReplayOptions, offline_settings
from raftalloc.cli.commands.simulation.replay.report import print_report
from raftalloc.cli.connection import Connection
from raftalloc.cli.output import Exit
from raftalloc.cli.progress import ProgressBar
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.replay.chart import render_svg
from raftalloc.replay.live.connection import Connection as GroupConnection
from raftalloc.replay.live.runner import ClusterReplay, default_speed
from raftalloc.replay.report import build_report

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.replay.traces.fleet import NodeSpec
    from raftalloc.replay.traces.workload import Workload

CALL_SECONDS_MIN: Final = 60.0
"""Minimum call timeout, long enough to ride out elections and restarts."""

LEFTOVER_NODES_SHOWN: Final = 10
"""Maximum number of leftover nodes listed on stderr."""


def run_single(
    connection: Connection,
    fleet: list[NodeSpec],
    workload: Workload,
    options: ReplayOptions,
    sample: Mapping[str, Any],
) -> None:
    """Run the replay, print its report, and exit with a non-zero code if it failed."""
    failure: RaftallocError | None = None
    with ProgressBar() as progress_bar:
        if options.embedded:
            report = _run_embedded(fleet, workload, options, progress_bar)
        else:
            report, failure = _run_on_cluster(connection, fleet, workload, options, progress_bar)
    report["gangs"] = options.gangs
    report["sample"] = sample
    if options.picture is not None:
        series = report["utilisation_over_time"]
        svg = render_svg(f"{sample['trace']}: utilization", series["step_s"], series["kinds"])
        options.picture.write_text(svg, encoding="utf-8")
    _report_and_exit(connection, report, failure)


def _run_embedded(
    fleet: list[NodeSpec], workload: Workload, options: ReplayOptions, progress_bar: ProgressBar
) -> dict[str, Any]:
    # Deferred: numpy and the core are slow to import.
    from raftalloc.replay.offline.runner import OfflineReplay

    run = OfflineReplay(fleet, workload, **offline_settings(options))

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
