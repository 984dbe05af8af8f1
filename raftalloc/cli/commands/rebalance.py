"""`raftalloc rebalance`: plan, and optionally start, migrations that even out node load."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.cli import arguments, output
from raftalloc.cli.commands.migrate import DEADLINE
from raftalloc.cli.connection import Connection, connected
from raftalloc.client.handles.rebalance import MOVES_MAX, Applied, Plan, apply, plan

if TYPE_CHECKING:
    from raftalloc.client.client import Client

MOVES: Final = 10
_TEN_THOUSAND: Final = 10_000


@connected
def rebalance(
    connection: Connection,
    max_moves: Annotated[
        int, typer.Option(min=1, max=MOVES_MAX, help="Maximum number of migrations to propose.")
    ] = MOVES,
    carry_out: Annotated[
        bool, typer.Option("--apply", help="Start the proposed migrations.")
    ] = False,
    deadline: Annotated[
        str, typer.Option(metavar="DURATION", help="Time holders have to move, with --apply.")
    ] = DEADLINE,
) -> None:
    """Propose migrations that even out node utilization.

    Shows how much each migration reduces the imbalance. Changes nothing without
    --apply.
    """
    grace_ms = arguments.duration(deadline, field="deadline")

    async def ask(client: Client) -> tuple[Plan, list[Applied]]:
        proposed = await plan(client, max_moves=max_moves)
        done = await apply(client, proposed.moves, grace_ms=grace_ms) if carry_out else []
        return proposed, done

    proposed, done = connection.ask(ask)
    if connection.as_json:
        applied = [asdict(each) for each in done] if carry_out else None
        output.show_json({**asdict(proposed), "applied": applied})
        return
    _draw(proposed, done)


def _draw(proposed: Plan, done: list[Applied]) -> None:
    became = {
        each.move.allocation_id: each.refused or f"migrating to {each.replacement_id}"
        for each in done
    }
    rows = [
        (
            str(move.allocation_id),
            move.agent_id,
            move.from_node,
            move.to_node,
            f"{move.gain / _TEN_THOUSAND:.2f}",
            output.amounts(move.resources),
            became.get(move.allocation_id, ""),
        )
        for move in proposed.moves
    ]
    columns = ("ID#", "AGENT", "FROM", "TO", "GAIN#", "RESOURCES", "APPLIED")
    if rows:
        output.console().print(output.table("", columns, rows))
    before, after = proposed.before / _TEN_THOUSAND, proposed.after / _TEN_THOUSAND
    words = (
        f"{output.counted(len(rows), 'move')}: imbalance {before:.2f} % before, {after:.2f} % after"
    )
    if not rows:
        words = f"no move would improve the balance: imbalance {before:.2f} %"
    output.say(words, note=f"at index {proposed.index}")
