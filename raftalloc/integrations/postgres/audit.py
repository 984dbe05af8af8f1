"""Append the audit trail to the audit_events table."""

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import audit_pb2
from raftalloc.errors import Compacted
from raftalloc.integrations.postgres.gaps import record_gap
from raftalloc.integrations.postgres.times import format_time

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.integrations.export.availability import Document
    from raftalloc.integrations.postgres.database import Transaction

PAGE_RECORDS: Final = 1000
# After a gap, a replica with a longer archive can repeat records.
_INSERT: Final = """
    INSERT INTO audit_events SELECT * FROM jsonb_populate_recordset(NULL::audit_events, %s::jsonb)
    ON CONFLICT DO NOTHING
"""
_LATEST: Final = """
    SELECT coalesce(extract(epoch FROM max(at)) * 1000, 0)::bigint AS at_ms FROM audit_events
"""


@dataclass(frozen=True, slots=True)
class AuditPage:
    """A page of records. If `gap_until_ms` is set, records before that time are missing."""

    response: audit_pb2.AuditReadResponse
    gap_until_ms: int = 0


async def read_audit(client: Client, cursor: str) -> AuditPage:
    """Return the page after the cursor, or the oldest page if retention has passed it."""
    try:
        response = await client.audit.read(
            audit_pb2.AuditReadRequest(cursor=cursor, page_size=PAGE_RECORDS)
        )
    except Compacted:
        if not cursor:
            raise
        return await read_audit(client, "")
    return AuditPage(response, 0 if cursor else response.complete_from_ms)


async def write_audit(transaction: Transaction, page: AuditPage) -> list[str]:
    """Insert the records, and return a message for any gap before them."""
    gaps = []
    if page.gap_until_ms:
        (latest,) = await transaction.execute(_LATEST)
        gaps = await record_gap(transaction, "audit_events", latest["at_ms"], page.gap_until_ms)
    for lost in page.response.lost:
        for table in ("allocations", "audit_events"):
            gaps += await record_gap(transaction, table, lost.from_ms, lost.until_ms, True)
    await transaction.execute_batches(_INSERT, [_to_row(each) for each in page.response.records])
    return gaps


def _to_row(record: audit_pb2.AuditRecord) -> Document:
    return {
        "log_index": record.index,
        "sequence": record.sequence,
        "at": format_time(record.at_ms),
        "principal": record.principal,
        "action": record.action or None,
        "event": record.event,
        "kind": record.kind,
        "name": record.name or None,
        "outcome": record.outcome,
        "summary": record.summary,
        "value": json.loads(record.value_json or "null"),
        "previous": json.loads(record.previous_json or "null"),
    }
