"""Serve reads from the rollup worker, confined to the caller's scope."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.analytics.rollups.query import Result

if TYPE_CHECKING:
    from raftalloc.analytics.rollups.query import Query
    from raftalloc.server.rpc import Call


class RollupReads:
    """The servicers' access to the rollups."""

    async def query(self, query: Query, call: Call) -> Result:
        """Run a query. No events are folded yet, so nothing is known."""
        until_ms = max(query.from_ms, query.until_ms)
        return Result((), query.from_ms, until_ms, until_ms, 0, 0, 0, ("there are no rollups yet",))
