"""Record the periods that retention removed before they were exported, or that a restore lost."""

from typing import TYPE_CHECKING

from raftalloc.integrations.postgres.times import format_time

if TYPE_CHECKING:
    from raftalloc.integrations.postgres.database import Transaction


async def record_gap(
    transaction: Transaction, table: str, from_ms: int, until_ms: int, is_restored: bool = False
) -> list[str]:
    """Add a row to `export_gaps`, and return a message if it is new. `from_ms` is 0 at first."""
    start = format_time(from_ms)
    end = format_time(until_ms)
    insert = "INSERT INTO export_gaps VALUES (%s, %s, %s) ON CONFLICT DO NOTHING RETURNING 1"
    if not await transaction.execute(insert, table, start, end):
        return []
    period = f"between {start} and {end}" if start else f"before {end}"
    problem = "was restored, and has" if is_restored else "has"
    return [f"{table}: the cluster {problem} no history {period}; resynchronized, see export_gaps"]
