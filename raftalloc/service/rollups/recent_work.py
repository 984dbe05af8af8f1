"""Fetch the recent work from the rollup worker, for start ranges."""

import asyncio
from contextlib import suppress
from dataclasses import astuple
from typing import TYPE_CHECKING, Final

from raftalloc.core.access.scope import CLUSTER_WIDE

if TYPE_CHECKING:
    from raftalloc.service.rollups.follower import RollupFollower

CATCH_UP_SECONDS: Final = 2.0
"""Older run times will do, so a busy replica does not fold its whole backlog for them."""
QUERY_SECONDS: Final = 30.0


async def fetch_recent_work(follower: RollupFollower, index: int) -> bytes:
    """Return a packed `RecentWork`, if possible as of `index`. Raises the worker's errors."""
    if not follower.worker.is_running:
        await follower.worker.call("offer")
    with suppress(TimeoutError):
        async with asyncio.timeout(CATCH_UP_SECONDS):
            await follower.reach(index)
    scope = astuple(CLUSTER_WIDE)
    packed: bytes = await follower.worker.call("run", "recent_work", 0, scope, QUERY_SECONDS, ())
    return packed
