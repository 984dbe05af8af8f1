"""`raftalloc replay --table`: one trace under every policy, order and backfill, and with preemption, as a table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import typer

from raftalloc.cli import output
from raftalloc.cli.output import Exit
from raftalloc.cli.patience import Patience
from raftalloc.cli.replayed import by_kind

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.cli.connection import Connection
    from raftalloc.core.model.commands import SetQueue
    from raftalloc.replay.comparison import Variant
    from raftalloc.replay.fleet import NodeSpec
    from raftalloc.replay.trace import Task


def run_table(
    connection: Connection,
    fleet: list[NodeSpec],
    tasks: list[Task],
    base: Variant,
    *,
    gangs: bool,
    sample: Mapping[str, Any],
) -> None:
    """Run the base and what differs from it in one thing, and print a row for each. Ctrl-C: of those that are done."""
    from raftalloc.replay.comparison import row_of, variants
    from raftalloc.replay.embedded import EmbeddedReplay
    from raftalloc.replay.report import report_of
    from raftalloc.replay.workload import make_workload

    rows: list[dict[str, Any]] = []
    many = list(variants(len({task.priority for task in tasks}), base=base))
    with Patience() as patience:
        for number, variant in enumerate(many, 1):
            workload = make_workload(tasks, policy=variant.policy, gangs=gangs)
            run = EmbeddedReplay(fleet, workload, queue=variant.queue())
            note = f"{number} of {len(many)}: {', '.join(variant.settings().values())}"
            total = workload.members

            def progress(submitted: int, _at_ms: int, total: int = total, note: str = note) -> None:
                patience.show("replaying", submitted, total, note)

            if not run.run(progress, lambda: patience.stopped):
                break
            facts = run.facts(policy=variant.settings()["policy"], finished=True)
            rows.append(row_of(variant, report_of(run.tally, facts)))
    report = {**sample, "rows": rows, "interrupted": len(rows) < len(many)}
    if connection.as_json:
        output.show_json(report)
    else:
        _draw(report)
    if report["interrupted"]:
        raise typer.Exit(int(Exit.INTERRUPTED))


def base_of(policy: int, queue: SetQueue) -> Variant:
    """What the first row of the table is; what is not given is as in a new group."""
    from raftalloc.core.model.commands import LEAVE
    from raftalloc.replay.comparison import Variant

    usual = Variant(policy)
    return Variant(
        policy,
        queue.order if queue.order != LEAVE else usual.order,
        queue.backfill if queue.backfill != LEAVE else usual.backfill,
        queue.preemption if queue.preemption != LEAVE else usual.preemption,
    )


def _draw(report: Mapping[str, Any]) -> None:
    from raftalloc.replay.comparison import changed

    rows = report["rows"]
    if not rows:
        return
    priorities = list(dict.fromkeys(name for row in rows for name in row["waits_s"]))
    kinds = list(rows[0]["utilisation"])
    columns = (
        "SETTINGS",
        *(f"{name} p50/p90/p99#" for name in priorities),
        *(f"{kind}#" for kind in kinds),
        "PREEMPTED/GRANT#",
        "WASTED MINUTES#",
        "WAITING#",
    )
    shown = [
        (
            changed(row, rows[0]) if number else changed(row, row),
            *(_waits(row["waits_s"].get(name)) for name in priorities),
            *(f"{row['utilisation'][kind]:.1%}" for kind in kinds),
            f"{row['preempted_per_grant']:.4f}" if row["preempted"] else "-",
            by_kind(row["wasted_minutes"]) or "-",
            f"{row['waiting']:,}",
        )
        for number, row in enumerate(rows)
    ]
    said = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in report.items()
                     if name not in ("rows", "interrupted"))  # fmt: skip
    output.console().print(output.table(said, columns, shown))


def _waits(waits: Mapping[str, float] | None) -> str:
    if waits is None:
        return "-"
    return " / ".join(
        output.span(round(waits[name] * 1000)) if waits[name] else "0s"
        for name in ("p50", "p90", "p99")
    )
