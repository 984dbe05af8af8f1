"""Keep tables of quotas, allocations, usage and audit events in PostgreSQL.

A step writes its rows and the cursors in one transaction. The transaction first advances the
revision that the step started from, so it applies at most once, whatever else is running.
"""

import asyncio
from dataclasses import astuple, dataclass, fields, replace
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.integrations.export.availability import Document, read_quotas
from raftalloc.integrations.export.log import Cursor, LogDiverged, LogReader, Page
from raftalloc.integrations.export.runner import CLUSTER_ERRORS, CONFLICT, Progress
from raftalloc.integrations.postgres import allocations
from raftalloc.integrations.postgres.audit import AuditPage, read_audit, write_audit
from raftalloc.integrations.postgres.costs import (
    CostWindow,
    load_cost_status,
    read_costs,
    write_costs,
)
from raftalloc.integrations.postgres.database import Database, Transaction
from raftalloc.integrations.postgres.gaps import record_gap
from raftalloc.integrations.postgres.quotas import write_quotas
from raftalloc.integrations.postgres.schema import OTHER_SCHEMA, VERSION, ensure_tables
from raftalloc.integrations.postgres.usage import (
    UsageWindow,
    load_exported,
    read_usage,
    write_usage,
)

if TYPE_CHECKING:
    from datetime import datetime

    from raftalloc.client.client import Client

USAGE_INTERVAL_SECONDS: Final = 10.0
"""Hourly rows gain little from more frequent updates."""


@dataclass(frozen=True, slots=True)
class _Status:
    """The row of `export_status`. The head is the newest log entry that any table reflects."""

    cluster_id: str | None
    revision: int
    current_at: datetime | None
    head_index: int
    head_digest: str
    log_index: int
    log_at_ms: int
    audit_cursor: str
    usage_final_ms: int


_COLUMNS: Final = [field.name for field in fields(_Status)]
# The digest tells revisions apart after the schema was dropped or the database restored.
_ADVANCE: Final = f"""
    UPDATE export_status SET {", ".join(f"{name} = %s" for name in _COLUMNS)}
    WHERE revision = %s AND head_digest = %s
    RETURNING revision
"""


@dataclass(frozen=True, slots=True)
class _Batch:
    """The data that one step read from the cluster. `live` is listed only after a gap."""

    quotas: list[Document]
    page: Page
    live: list[Document]
    audit: AuditPage
    usage: UsageWindow | None
    costs: CostWindow | None
    head: Cursor
    has_more: bool


class PostgresExporter:
    """Exports to the tables in one schema, and creates them if needed."""

    def __init__(self, client: Client, dsn: str, *, schema: str, timeout: float) -> None:
        self._client, self._log = client, LogReader(client, allocations.EVENT_TYPES)
        self._database = Database(dsn, schema, timeout)
        self._schema = schema
        self._timeout = timeout
        self._usage_due = float("-inf")
        self._usage_error: RaftallocError | None = None

    async def close(self) -> None:
        await self._database.close()

    async def step(self) -> Progress:
        status, loaded_at = await self._load_status()
        cluster_id = (await self._client.admin.status()).cluster_id
        if status.cluster_id not in (None, cluster_id):
            raise self._refuse(f"belongs to cluster {status.cluster_id!r}, not to {cluster_id!r}")
        try:
            batch = await self._read(status)
            is_current = not (batch.has_more or self._usage_error)
            current_at = loaded_at if is_current else status.current_at
            advanced = _advance(
                replace(status, cluster_id=cluster_id, current_at=current_at), batch
            )
            async with self._database.transaction() as transaction:
                expected = status.revision, status.head_digest
                if not await transaction.execute(_ADVANCE, *astuple(advanced), *expected):
                    return CONFLICT
                gaps = await _write(transaction, batch, status)
        except LogDiverged:
            # The tables may be the only record of the lost entries, so they are not rewritten.
            raise self._refuse(
                f"holds a log up to index {status.head_index} that differs from the cluster's, "
                f"so {cluster_id!r} was recreated or rolled back"
            ) from None
        if batch.usage and not any(each.has_more for each in _windows(batch.usage, batch.costs)):
            self._usage_due = _now() + USAGE_INTERVAL_SECONDS
        error = None if batch.has_more else self._usage_error
        return Progress(advanced.log_index, is_current, tuple(gaps), error)

    def _refuse(self, problem: str) -> InvalidRequest:
        return InvalidRequest("schema", f"{self._schema} {problem}", OTHER_SCHEMA)

    async def _load_status(self) -> tuple[_Status, datetime]:
        """Return the status and the database's time."""
        async with self._database.transaction() as transaction:
            await ensure_tables(transaction, self._schema)
            rows = await transaction.execute("SELECT *, now() FROM export_status")
        if [row.get("schema_version") for row in rows] != [VERSION]:
            raise self._refuse("has an export_status that was edited, or is from a newer version")
        return _Status(*(rows[0][name] for name in _COLUMNS)), rows[0]["now"]

    async def _read(self, status: _Status) -> _Batch:
        quotas, head_index = await read_quotas(self._client)
        known_head = Cursor(status.head_index, status.head_digest)
        await self._log.verify(known_head, head_index)
        page = await self._log.read_after(
            Cursor(status.log_index, "", status.log_at_ms), head_index
        )
        live = []
        if page.resumed_at:
            live = await allocations.list_granted_before(self._client, page.resumed_at.index)
        audit = await read_audit(self._client, status.audit_cursor)
        has_more = page.cursor.index < head_index or audit.response.has_more
        usage, costs = await self._read_usage_if_due(status)
        windows = _windows(usage, costs)
        has_more |= any(each.has_more for each in windows)
        newest = max(
            head_index,
            page.cursor.index,
            audit.response.head_index,
            *(each.index for each in windows),
        )
        head = known_head
        if newest > known_head.index:
            head = await self._log.cursor_at(newest)
            await self._log.verify(known_head, head_index)  # It may have been replaced meanwhile.
        return _Batch(quotas, page, live, audit, usage, costs, head, has_more)

    async def _read_usage_if_due(
        self, status: _Status
    ) -> tuple[UsageWindow | None, CostWindow | None]:
        """Rollups can take long to build after an upgrade, so a failure does not stop the step."""
        if status.revision and _now() < self._usage_due:
            return None, None
        async with self._database.transaction() as transaction:
            exported = await load_exported(transaction, status.usage_final_ms)
            cost_status = await load_cost_status(transaction)
        try:
            usage = await read_usage(self._client, exported, self._timeout)
            costs = await read_costs(self._client, *cost_status, self._timeout)
        except CLUSTER_ERRORS as error:
            self._usage_error, self._usage_due = error, _now() + USAGE_INTERVAL_SECONDS
            return None, None
        self._usage_error = None
        return usage, costs


def _windows(usage: UsageWindow | None, costs: CostWindow | None) -> list[UsageWindow]:
    return [each for each in (usage, costs.window if costs else None) if each]


def _now() -> float:
    return asyncio.get_running_loop().time()


def _advance(status: _Status, batch: _Batch) -> _Status:
    return replace(
        status,
        revision=status.revision + 1,
        head_index=batch.head.index,
        head_digest=batch.head.chain_digest,
        log_index=batch.page.cursor.index,
        log_at_ms=batch.page.cursor.at_ms,
        audit_cursor=batch.audit.response.cursor,
        usage_final_ms=batch.usage.final_ms if batch.usage else status.usage_final_ms,
    )


async def _write(transaction: Transaction, batch: _Batch, status: _Status) -> list[str]:
    """Write the batch, and return a message for each gap."""
    # First, because the audit trail knows when a lost period began.
    gaps = await write_audit(transaction, batch.audit)
    await write_quotas(transaction, batch.quotas)
    if resumed_at := batch.page.resumed_at:
        await allocations.reconcile(transaction, batch.live)
        period = status.log_at_ms, resumed_at.at_ms
        gaps += await record_gap(transaction, "allocations", *period, batch.page.is_restored)
    await allocations.write_events(transaction, batch.page.events)
    if batch.usage:
        gaps += await write_usage(transaction, batch.usage)
    if batch.costs:
        await write_costs(transaction, batch.costs)
    return gaps
