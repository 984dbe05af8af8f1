"""`raftalloc policy`: counterfactual replay of the log under different settings."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.cli import arguments, output
from raftalloc.cli.arguments import Policy
from raftalloc.cli.commands.queue import Backfill, Order, Preemption, Reclaim
from raftalloc.cli.connection import Connection, connected, group_now_ms, open_client
from raftalloc.cli.progress import Patience
from raftalloc.core.model.commands import LEAVE, SetQueue

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.replay.counterfactual.runner import Change

app = typer.Typer(no_args_is_help=True, help="Compare scheduling policies on past requests.")


@app.command("evaluate")
@connected
def evaluate(
    connection: Connection,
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
            help="Wait time that raises a request by one priority class. Default: as recorded.",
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
    from raftalloc.replay.counterfactual.runner import Change

    change = Change(
        policy=int(policy.message) if policy else 0,
        queue=SetQueue(
            order=int(queue_policy.message) if queue_policy else LEAVE,
            ageing_ms=arguments.duration(ageing, field="ageing") if ageing else LEAVE,
            backfill=int(backfill.message) if backfill else LEAVE,
            preemption=int(preemption.message) if preemption else LEAVE,
            reclaim=int(reclaim.message) if reclaim else LEAVE,
        ),
    )
    with Patience() as patience:
        patience.on_stop = stop
        report = asyncio.run(evaluated(connection, change, directory, since, patience))
    if connection.as_json:
        output.show_json(report)
    else:
        _draw(report)
    if change == Change() and not report["same"]:
        raise typer.Exit(int(output.Exit.NO))


def stop() -> None:
    """Abort the evaluation on the first Ctrl-C."""
    raise KeyboardInterrupt


async def evaluated(
    connection: Connection, change: Change, directory: str, since: str, patience: Patience
) -> dict[str, Any]:
    """Return the baseline and counterfactual statistics from a data directory or the cluster.

    Raises:
        Compacted: The requested history is no longer retained.
        InvalidRequest: An argument is invalid.
    """
    from raftalloc.replay.counterfactual.runner import evaluate as compared
    from raftalloc.replay.counterfactual.source import DirectoryHistory, GroupHistory

    def progress(index: int, at_ms: int) -> None:
        patience.show("evaluating", index, index, output.moment(at_ms))

    if directory:
        history = DirectoryHistory(directory)
        try:
            index, time_ms = _moment(since, await history.end_ms())
            return await compared(history, change, index=index, time_ms=time_ms, progress=progress)
        finally:
            await history.close()
    async with open_client(connection.endpoints, connection.timeout) as client:
        index, time_ms = _moment(since, await group_now_ms(client))
        group = GroupHistory(client)
        return await compared(group, change, index=index, time_ms=time_ms, progress=progress)


def _moment(since: str, now_ms: int) -> tuple[int, int]:
    """Parse `--since` into `(index, time_ms)`. Durations count back from `now_ms`."""
    if not since or since.isdecimal():
        return int(since or "0"), 0
    return 0, arguments.past(since, field="since", now_ms=now_ms)


def _draw(report: Mapping[str, Any]) -> None:
    span = output.span(report["to_ms"] - report["from_ms"])
    output.say(
        f"indices {report['from_index']} to {report['to_index']}, {span},"
        f" {output.counted(report['arrivals'], 'request')}"
    )
    if report["same"]:
        output.say("the replay matches the log byte for byte", note=report["chain"][:16])
    else:
        output.say(f"the replay diverges at index {report['diverged_at']}")
    lived, other = report["lived"], report["other"]
    rows = [
        ("placement", "as requested", report["policy"]),
        ("queue", "as recorded", report["queue_policy"]),
        *((name, str(lived[name]), str(other[name])) for name in _COUNTS),
        *((name, _counts(lived[name]), _counts(other[name])) for name in _REASONS),
        *(_waits(priority, lived, other) for priority in _both(lived, other, "waits_s")),
        *(
            (
                f"used {kind}",
                percent(lived["utilisation"], kind),
                percent(other["utilisation"], kind),
            )
            for kind in _both(lived, other, "utilisation")
        ),
        ("Jain's index", f"{lived['fairness']['jain']:.3f}", f"{other['fairness']['jain']:.3f}"),
        *_shares(lived["fairness"]["dominant_share"], other["fairness"]["dominant_share"]),
    ]
    output.console().print(output.table("", ("", "BASELINE#", "SIMULATED#"), rows))
    for assumption in report["assumptions"]:
        output.say("", note=f"assumed: {assumption}")


_COUNTS = ("granted", "waiting", "live", "preempted")
_REASONS = ("refused", "withdrawn", "ended")


def _both(lived: Mapping[str, Any], other: Mapping[str, Any], name: str) -> list[str]:
    """Return the ordered union of the keys under `name` in both runs."""
    return list(dict.fromkeys([*lived[name], *other[name]]))


def _waits(
    priority: str, lived: Mapping[str, Any], other: Mapping[str, Any]
) -> tuple[str, str, str]:
    name = f"waits {priority} mean / p50 / p99"
    return name, seconds(lived["waits_s"].get(priority)), seconds(other["waits_s"].get(priority))


def seconds(waits: Mapping[str, float] | None) -> str:
    """Format wait times as `mean / p50 / p99`."""
    if waits is None:
        return "-"
    return " / ".join(
        output.span(round(waits[name] * 1000)) if waits[name] else "0s"
        for name in ("mean", "p50", "p99")
    )


def _shares(lived: Mapping[str, float], other: Mapping[str, float]) -> list[tuple[str, str, str]]:
    names = dict.fromkeys([*lived, *other])
    ranked = sorted(names, key=lambda name: -max(lived.get(name, 0), other.get(name, 0)))[:10]
    return [(f"share of {name}", percent(lived, name), percent(other, name)) for name in ranked]


def percent(shares: Mapping[str, float], name: str) -> str:
    """Format a share as a percentage, or a dash if it is missing."""
    return f"{shares[name]:.2%}" if name in shares else "-"


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in counts.items()) or "none"
