"""The options of `raftalloc replay`, and the combinations that are allowed."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftalloc.cli import output
from raftalloc.cli.arguments import Policy, output_file
from raftalloc.client.model.queue import choice_number
from raftalloc.core.model.commands import UNCHANGED, SetQueue
from raftalloc.errors import InvalidRequest
from raftalloc.values.settings import Backfill, Order, Preemption
from raftalloc.values.times import to_duration_ms

if TYPE_CHECKING:
    pass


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
            parser=output_file,
            help="Write a chart of utilization over time to this file.",
        ),
    ] = None

    @property
    def placement(self) -> Policy:
        """The policy of a single run."""
        return self.policy or Policy.BEST_FIT


def warn(message: str) -> None:
    output.print_line(f"warning: {message}", error=True)


def validate_options(options: ReplayOptions) -> None:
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
    if options.picture and options.picture.is_dir():
        raise InvalidRequest("picture", "is a directory", "name a file")
    if options.verify and not options.embedded:
        raise InvalidRequest(
            "verify", "needs --embedded", "to check a cluster, run `raftalloc status --digest`"
        )
    if options.speed is not None and not 0 < options.speed < 1e9:
        raise InvalidRequest(
            "speed", f"{options.speed} is not a valid speed", "use a number above 0 and below 1e9"
        )


def queue_settings(options: ReplayOptions) -> SetQueue:
    """Build the queue settings, leaving omitted options unchanged."""
    return SetQueue(
        order=choice_number(options.order) if options.order else UNCHANGED,
        backfill=choice_number(options.backfill) if options.backfill else UNCHANGED,
        preemption=choice_number(options.preemption) if options.preemption else UNCHANGED,
        ageing_ms=to_duration_ms(options.ageing, field="ageing") if options.ageing else UNCHANGED,
    )


def offline_settings(options: ReplayOptions) -> dict[str, Any]:
    """Build the keyword arguments of `OfflineReplay`."""
    return {
        "queue": queue_settings(options),
        "keep_blocks": options.verify,
        "on_preempt": (options.on_preempt or PreemptAction.ASK).value,
    }
