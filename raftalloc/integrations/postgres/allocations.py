"""Fold grants, resizes and ends into the allocations table.

After a gap in the log, the table is first reconciled with a listing of the live allocations. The
listing need not be a snapshot, because replaying the retained log corrects every later change.
"""

import json
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.integrations.export.log import LogDiverged
from raftalloc.integrations.postgres.times import format_time
from raftalloc.values.quantities import vector_to_whole_units

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.api.v1 import events_pb2
    from raftalloc.client.client import Client
    from raftalloc.integrations.export.availability import Document
    from raftalloc.integrations.postgres.database import Transaction

EVENT_TYPES: Final = ("Granted", "Resized", "Ended")
_PRIORITIES: Final = {
    number: name.removeprefix("PRIORITY_") for name, number in types_pb2.Priority.items()
}
_ROWS: Final = "jsonb_populate_recordset(NULL::allocations, %s::jsonb)"
_REUSED_IDS: Final = f"""
    SELECT id FROM {_ROWS} AS new JOIN allocations AS old USING (id)
    WHERE (old.granted_at, old.agent_id) IS DISTINCT FROM (new.granted_at, new.agent_id)
      AND new.granted_at IS NOT NULL
    LIMIT 1
"""
_UPSERT: Final = f"""
    INSERT INTO allocations AS old SELECT * FROM {_ROWS}
    ON CONFLICT (id) DO UPDATE SET
        resources = coalesce(excluded.resources, old.resources),
        node_id = excluded.node_id,
        ended_at = excluded.ended_at,
        end_reason = excluded.end_reason
"""


async def list_granted_before(client: Client, index: int) -> list[Document]:
    """Return the live allocations that were granted before a log index."""
    request = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_LIVE)
    return [
        _from_listing(each)
        async for each in client.allocator.list_all(request)
        if each.index < index
    ]


async def reconcile(transaction: Transaction, live: Sequence[Document]) -> None:
    """Make `live` the only live rows. The others ended, and the log may yet say when and why."""
    await transaction.execute(
        "UPDATE allocations SET end_reason = 'UNKNOWN' WHERE end_reason IS NULL"
    )
    await _upsert(transaction, live)


async def write_events(transaction: Transaction, events: Iterable[events_pb2.Event]) -> None:
    rows: dict[int, Document] = {}
    for event in events:
        detail = json.loads(event.detail_json)
        row = rows.get(event.subject) or rows.setdefault(event.subject, _identify(event))
        if event.type == "Ended":
            row |= {"ended_at": format_time(event.at_ms), "end_reason": detail["reason"]}
            continue
        row["node_id"] = event.node_id or None
        row["resources"] = vector_to_whole_units(detail["demand"])
        if event.type == "Granted":
            row |= {
                "request_id": detail["request_id"],
                "agent_type": detail["agent_type"],
                "principal": detail["principal"],
                "priority": _PRIORITIES[detail["priority"]],
                "reservation_id": detail["reservation_id"] or None,
                "fencing_token": detail["token"],
                "granted_at": format_time(event.at_ms),
                "waited_ms": detail["waited_ms"],
            }
    await _upsert(transaction, list(rows.values()))


async def _upsert(transaction: Transaction, rows: Sequence[Document]) -> None:
    # Once retention has passed the cursor, a reused ID is the only sign of a recreated cluster.
    if await transaction.execute_batches(_REUSED_IDS, rows):
        raise LogDiverged
    await transaction.execute_batches(_UPSERT, rows)


def _identify(source: events_pb2.Event | types_pb2.Allocation) -> Document:
    return {
        "id": source.id if isinstance(source, types_pb2.Allocation) else source.subject,
        "agent_id": source.agent_id,
        "workflow_id": source.workflow_id or None,
        "node_id": source.node_id or None,
    }


def _from_listing(allocation: types_pb2.Allocation) -> Document:
    return _identify(allocation) | {
        "request_id": allocation.request_id,
        "agent_type": allocation.agent_type,
        "principal": allocation.principal,
        "priority": _PRIORITIES[allocation.priority],
        "resources": vector_to_whole_units(allocation.resources),
        "reservation_id": allocation.reservation_id or None,
        "fencing_token": allocation.fencing_token,
        "granted_at": format_time(allocation.granted_ms),
    }
