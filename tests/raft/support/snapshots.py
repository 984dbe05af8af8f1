"""Settings and writes that make replicas take snapshots."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.raft.support.replicas import TIMING

if TYPE_CHECKING:
    from raftalloc.raft.syncobj import Replica

SHORT_TAIL = replace(TIMING, tail_entries=5, tail_bytes=1 << 20)


async def write(leader: Replica, count: int, size: int = 3) -> None:
    await asyncio.gather(*(leader.propose(b"%d" % each + b"x" * size) for each in range(count)))
