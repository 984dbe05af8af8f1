"""Keep availability and a capped event stream in Redis.

Every step replaces the availability keys, so they repair themselves. The stream continues from the
cursor in the status hash. If it cannot, a `Resynchronized` entry tells its readers.
"""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.cluster.restores import describe_loss
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.export import availability
from raftalloc.integrations.export.availability import to_json
from raftalloc.integrations.export.log import Cursor, LogDiverged, LogReader, Page
from raftalloc.integrations.export.runner import CONFLICT, Progress
from raftalloc.integrations.redis.keyspace import (
    OTHER_PREFIX,
    Fields,
    Keyspace,
    Transaction,
    Update,
    WriteConflict,
)
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.api.v1 import events_pb2
    from raftalloc.client.client import Client

FRESH_INTERVALS: Final = 3
FRESH_SECONDS_MIN: Final = 5.0
REFILL_EVENTS_MAX: Final = 10_000
"""Limits the transaction that rebuilds the stream, which blocks Redis while it runs."""
_REASONS: Final = {
    "EMPTY": "Redis held no export",
    "DIVERGED": "the cluster was restored, recreated or rolled back",
    "COMPACTED": "retention has passed the cursor, so events were missed",
}


class RedisExporter:
    """Exports to the keys under `prefix`. Events of the `hidden` types are left out."""

    def __init__(
        self,
        client: Client,
        url: str,
        *,
        prefix: str,
        events_max: int,
        hidden: Collection[str],
        interval: float,
        timeout: float,
    ) -> None:
        self._client, self._log = client, LogReader(client)
        self._keyspace = Keyspace(url, prefix, timeout)
        self._events_max = events_max
        self._hidden = hidden
        self._fresh_seconds = max(FRESH_SECONDS_MIN, FRESH_INTERVALS * interval)

    async def close(self) -> None:
        await self._keyspace.close()

    async def step(self) -> Progress:
        try:
            async with self._keyspace.transaction() as transaction:
                return await self._export(transaction)
        except WriteConflict:
            return CONFLICT

    async def _export(self, transaction: Transaction) -> Progress:
        cluster_id = (await self._client.admin.status()).cluster_id
        owner = transaction.status.get("cluster_id", cluster_id)
        if owner != cluster_id:
            problem = f"the keys belong to cluster {owner!r}, not to {cluster_id!r}"
            raise InvalidRequest("prefix", problem, f"{OTHER_PREFIX}, or delete the keys")
        now = asyncio.get_running_loop().time
        stale_at = now() + self._fresh_seconds
        read_ms = SystemClock().wall_ms()
        fleet = await self._client.usage.utilization()
        pools = map(availability.describe_pool, (await self._client.pools.list_pools()).pools)
        quotas, head = await availability.read_quotas(self._client)
        page, reason = await self._read_events(transaction, head)
        events = [_to_entry(event) for event in page.events if event.type not in self._hidden]
        status: Fields = {
            "cluster_id": cluster_id,
            "index": head,
            "updated_ms": read_ms,
            "events_index": page.cursor.index,
            "events_at_ms": page.cursor.at_ms,
            "events_digest": page.cursor.chain_digest,
        }
        lost = page.lost
        if reason:
            status |= {"resynchronized_ms": read_ms, "resynchronized_reason": reason}
            marker: Fields = {"type": "Resynchronized", "at_ms": read_ms, "reason": reason}
            if lost:
                marker["lost_from_ms"], marker["lost_until_ms"] = lost
            events.insert(0, marker)
        update = Update(
            status=status,
            fleet=to_json(availability.describe_fleet(fleet)),
            pools={pool["name"]: to_json(pool) for pool in pools},
            quotas={quota["name"]: to_json(quota) for quota in quotas},
            events=events,
            events_max=self._events_max,
            clears_events=bool(reason) and not page.is_restored,
            fresh_ms=int(1000 * (stale_at - now())),
        )
        await transaction.commit(update)
        resyncs = (f"{_REASONS[reason]}; rebuilt at log index {head}",) if reason else ()
        if lost and page.is_restored:
            resyncs = (f"{describe_loss(*lost)}; continued with the restored cluster",)
        return Progress(page.cursor.index, page.cursor.index >= head, resyncs)

    async def _read_events(self, transaction: Transaction, head: int) -> tuple[Page, str]:
        """Return the next events, or else the latest ones, and the reason for any break in the stream."""
        cursor = _parse_cursor(transaction)
        reason = "EMPTY"
        if cursor is not None:
            try:
                page = await self._log.read_after(cursor, head)
                await self._log.verify(cursor, head)
            except LogDiverged:
                reason = "DIVERGED"
            else:
                if page.is_restored or (page.lost and page.resumed_at is None):
                    return replace(page, is_restored=True), "DIVERGED"
                if page.resumed_at is None:
                    return page, ""
                reason = "COMPACTED"
        count = min(self._events_max - 1, REFILL_EVENTS_MAX)
        return await self._log.read_latest(count, head, self._hidden), reason


def _parse_cursor(transaction: Transaction) -> Cursor | None:
    """Return None if the status or the stream was deleted, evicted or damaged."""
    status = transaction.status
    try:
        index, at_ms = int(status["events_index"]), int(status["events_at_ms"])
        cursor = Cursor(index, status["events_digest"], at_ms)
    except KeyError, ValueError:
        return None
    return cursor if transaction.has_stream and index > 0 else None


def _to_entry(event: events_pb2.Event) -> Fields:
    return {
        "type": event.type,
        "at_ms": event.at_ms,
        "index": event.index,
        "sequence": event.sequence,
        "subject": event.subject,
        "agent_id": event.agent_id,
        "workflow_id": event.workflow_id,
        "node_id": event.node_id,
        "detail": event.detail_json,
    }
