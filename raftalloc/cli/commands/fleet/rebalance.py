"""`raftalloc rebalance`: plan, and optionally start, migrations that even out node load."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.cli import arguments, output
from raftalloc.cli.commands.fleet.migrate import DEFAULT_DEADLINE
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.client.handles.rebalance import MOVES_MAX, Plan, apply, plan

if TYPE_CHECKING:
    from raftalloc.client.client import Client

DEFAULT_MAX_MOVES: Final = 10
_MILLIONTHS_PER_PERCENT: Final = 10_000


@cluster_command
def rebalance(
    connection: Connection,
    max_moves: Annotated[
        int, typer.Option(min=1, max=MOVES_MAX, help="Maximum number of migrations to propose.")
    ] = DEFAULT_MAX_MOVES,
    carry_out: Annotated[
        bool, typer.Option("--apply", help="Start the proposed migrations.")
    ] = False,
    deadline: Annotated[
        str, typer.Option(metavar="DURATION", help="Time holders have to move, with --apply.")
    ] = DEFAULT_DEADLINE,
) -> None:
    """Propose migrations that even out node utilization.

    Shows how much each migration reduces the imbalance. Changes nothing without
    --apply.
    """
    grace_ms = arguments.parse_duration(deadline, field="deadline")

    async def call(client: Client) -> Plan:
        proposed = await plan(client, max_moves=max_moves)
        if not carry_out:
            return proposed
        return proposed.with_results(await apply(client, proposed.moves, grace_ms=grace_ms))

    proposed = connection.call(call)
    if connection.as_json:
        output.show_json(asdict(proposed))
        return
    _print_plan(proposed)


def _print_plan(proposed: Plan) -> None:
    outcomes = {
        result.move.allocation_id: result.refused or f"migrating to {result.replacement_id}"
        for result in proposed.applied or ()
    }
    rows = [
        (
            str(move.allocation_id),
            move.agent_id,
            move.from_node,
            move.to_node,
            f"{move.gain / _MILLIONTHS_PER_PERCENT:.2f}",
            output.format_amounts(move.resources),
            outcomes.get(move.allocation_id, ""),
        )
        for move in proposed.moves
    ]
    columns = ("ID#", "AGENT", "FROM", "TO", "GAIN#", "RESOURCES", "APPLIED")
    if rows:
        table = output.table("", columns, rows, ("RESOURCES",))
        output.print_table(table.with_all_columns() if outcomes else table)
    before = proposed.before / _MILLIONTHS_PER_PERCENT
    after = proposed.after / _MILLIONTHS_PER_PERCENT
    moves = output.pluralize(len(rows), "move")
    if proposed.rejected:
        moves += f", {len(proposed.rejected)} rejected"
    message = f"{moves}: imbalance {before:.2f} % before, {after:.2f} % after"
    if not rows:
        message = f"no move would improve the balance: imbalance {before:.2f} %"
    output.print_line(message, note=f"at index {proposed.index}")
