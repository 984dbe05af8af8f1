"""Copy the cluster's rollups to the usage tables, by hour.

The cursor is the start of the first hour that can still change. Rows from there on are replaced, so
the current hour is present and no hour is counted twice.

A restored cluster no longer has the usage that was exported after its backup. Those rows are kept,
and the next ones start at the end of the lost period, which is in the middle of an hour.
"""

from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import rollups_pb2
from raftalloc.core.model.quantities import unit_scale
from raftalloc.integrations.postgres.gaps import record_gap
from raftalloc.integrations.postgres.times import format_time

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from raftalloc.client.client import Client
    from raftalloc.integrations.export.availability import Document
    from raftalloc.integrations.postgres.database import Transaction

    Rows = Mapping[str, list[Document]]

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
WINDOW_STEPS: Final = 6
"""Hours or days per query, which keeps a cluster with many quotas within the limit on rows."""
CATCH_UP_STEPS: Final = 240
CATCH_UP_ROWS: Final = 10_000
"""An export that is far behind takes longer windows, while they have no more rows than this."""
_COLUMNS: Final = {"agent_type": "quota", "api_usage": "amount"}


@dataclass(frozen=True, slots=True)
class Table:
    """A table and its rollup query. Levels are stored in unit-hours, and counts as they are."""

    name: str
    dimensions: tuple[str, ...]
    measures: tuple[str, ...]
    has_levels: bool


TABLES: Final = (
    Table(
        "usage", ("team", "agent_type", "pool", "kind"), ("allocated", "reserved", "pending"), True
    ),
    Table("usage_capacity", ("pool", "kind"), ("capacity", "idle", "out_of_service"), True),
    Table(
        "usage_requests",
        ("team", "agent_type"),
        ("grants", "waited_ms", "rejections", "preemptions"),
        False,
    ),
    Table("usage_api", ("team", "agent_type", "provider", "kind"), ("api_usage",), False),
)


@dataclass(frozen=True, slots=True)
class UsageWindow:
    """The rows of each table from `from_ms` on, as of the log entry `index`.

    Attributes:
        final_ms: The next cursor.
        gap: The start and end of a period that the rollups do not cover.
        lost: The periods that restores lost.
        until_ms: The end of the window, or 0 if it reaches the present.
    """

    rows: Rows
    from_ms: int
    final_ms: int
    index: int
    has_more: bool
    gap: tuple[int, int] | None = None
    lost: Sequence[tuple[int, int]] = ()
    until_ms: int = 0


@dataclass(frozen=True, slots=True)
class Exported:
    """The cursor, the end of the latest row, and the ends of the recorded gaps."""

    cursor_ms: int
    until_ms: int
    gap_ends_ms: frozenset[int]


async def load_exported(
    transaction: Transaction, cursor_ms: int, tables: Sequence[Table] = TABLES
) -> Exported:
    ends = " UNION ALL ".join(
        f"SELECT end_at FROM {each.name} WHERE start_at >= %s" for each in tables
    )
    (latest,) = await transaction.execute(
        f"SELECT (extract(epoch FROM max(end_at)) * 1000)::bigint AS ms FROM ({ends}) AS ends",
        *[format_time(cursor_ms)] * len(tables),
    )
    gaps = await transaction.execute(
        "SELECT (extract(epoch FROM until_at) * 1000)::bigint AS ms FROM export_gaps "
        "WHERE table_name = 'usage'"
    )
    return Exported(cursor_ms, latest["ms"] or cursor_ms, frozenset(row["ms"] for row in gaps))


async def read_usage(client: Client, exported: Exported, timeout: float) -> UsageWindow:
    """Return the next window of the usage tables."""

    async def read_rows(from_ms: int, until_ms: int, step_ms: int) -> Rows:
        rows = {}
        for table in TABLES:
            request = rollups_pb2.RollupsRequest(
                measures=table.measures,
                group_by=table.dimensions,
                from_ms=from_ms,
                until_ms=until_ms,
                step_ms=step_ms,
            )
            response = await client.usage.rollups(request, timeout=timeout)
            rows[table.name] = _to_rows(table, response, from_ms, step_ms)
        return rows

    return await read_window(client, exported, timeout, TABLES, read_rows)


async def read_window(
    client: Client,
    exported: Exported,
    timeout: float,
    tables: Sequence[Table],
    read_rows: Callable[[int, int, int], Awaitable[Rows]],
) -> UsageWindow:
    """Choose the next period and its step. Periods too old for hourly values have a row per day."""

    async def query(measures: Sequence[str], **fields: Any) -> rollups_pb2.RollupsResponse:
        request = rollups_pb2.RollupsRequest(measures=measures, **fields)
        return await client.usage.rollups(request, timeout=timeout)

    cursor_ms = exported.cursor_ms
    extent = await query(["grants"], from_ms=cursor_ms or 1)
    lost = [(each.from_ms, each.until_ms) for each in extent.lost]
    for start_ms, end_ms in lost:
        if start_ms < exported.until_ms and end_ms not in exported.gap_ends_ms:
            cursor_ms = end_ms
    first_ms = max(cursor_ms, extent.first_ms)
    if not first_ms:
        return UsageWindow({}, 0, 0, extent.index, has_more=False)
    hourly_from_ms = (await query(["grants"], from_ms=first_ms, step_ms=HOUR_MS)).from_ms
    step_ms = DAY_MS if hourly_from_ms > first_ms else HOUR_MS
    from_ms = _floor(first_ms, step_ms)
    steps = min(CATCH_UP_STEPS, (extent.final_until_ms - from_ms) // step_ms)
    for table in tables:
        if steps > WINDOW_STEPS:
            span = {"from_ms": from_ms, "until_ms": from_ms + steps * step_ms}
            groups = (await query(table.measures, group_by=table.dimensions, **span)).rows
            steps = min(steps, CATCH_UP_ROWS // max(1, len(groups)))
    until_ms = from_ms + max(steps, WINDOW_STEPS) * step_ms
    if step_ms == DAY_MS:
        until_ms = min(until_ms, _floor(hourly_from_ms + DAY_MS - 1, DAY_MS))
    if cursor_ms % HOUR_MS:
        from_ms = max(from_ms, cursor_ms)
    has_more = until_ms <= extent.final_until_ms
    end_ms = until_ms if has_more else 0
    rows = await read_rows(from_ms, end_ms, step_ms)
    index = (await query(["grants"], from_ms=extent.until_ms)).index  # No row is newer.
    final_ms = max(from_ms, _floor(min(until_ms, extent.final_until_ms), step_ms))
    gap = (
        (cursor_ms, extent.complete_from_ms) if extent.complete_from_ms > (cursor_ms or 1) else None
    )
    return UsageWindow(rows, from_ms, final_ms, index, has_more, gap, lost, end_ms)


def _floor(at_ms: int, step_ms: int) -> int:
    return at_ms - at_ms % step_ms


async def write_usage(transaction: Transaction, window: UsageWindow) -> list[str]:
    """Replace the window's rows, and return a message for any gap."""
    await replace_rows(transaction, window)
    gaps = await record_gap(transaction, "usage", *window.gap) if window.gap else []
    for period in window.lost:
        gaps += await record_gap(transaction, "usage", *period, is_restored=True)
    return gaps


async def replace_rows(transaction: Transaction, window: UsageWindow) -> None:
    period = format_time(window.from_ms), format_time(window.until_ms) or "infinity"
    for table, rows in window.rows.items():
        delete = f"DELETE FROM {table} WHERE start_at >= %s AND start_at < %s"
        await transaction.execute(delete, *period)
        insert = (
            f"INSERT INTO {table} SELECT * FROM jsonb_populate_recordset(NULL::{table}, %s::jsonb)"
        )
        await transaction.execute_batches(insert, rows)


def row_period(at_ms: int, step_ms: int, from_ms: int, until_ms: int) -> Document:
    """Return the columns that bound the step at `at_ms`, within the period that was read."""
    start_ms = _floor(at_ms, step_ms)
    end_ms = min(start_ms + step_ms, until_ms)
    return {"start_at": format_time(max(start_ms, from_ms)), "end_at": format_time(end_ms)}


def _to_rows(
    table: Table, response: rollups_pb2.RollupsResponse, from_ms: int, step_ms: int
) -> list[Document]:
    names = [_COLUMNS.get(name, name) for name in (*table.dimensions, *table.measures)]
    rows = []
    for row in response.rows:
        values = list(row.values)
        if table.has_levels:
            unit_hour = unit_scale(row.group[table.dimensions.index("kind")]) * HOUR_MS
            values = [f"{round(Decimal(value) / unit_hour, 12).normalize():f}" for value in values]
        period = row_period(row.start_ms, step_ms, from_ms, response.until_ms)
        rows.append(period | dict(zip(names, (*row.group, *values), strict=True)))
    return rows
