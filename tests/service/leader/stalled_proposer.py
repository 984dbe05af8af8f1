"""A proposer whose entries stall, so that a backlog builds up."""

import asyncio

from raftalloc.core.model.commands import (
    CommandEnvelope,
)
from tests.service.support.fakes import Replica, node, run_ready_tasks


async def stalled(**limits):
    replica = await Replica(**limits).open()
    await replica.submit(node())
    replica.consensus.gate.clear()
    return replica


async def enqueue(replica, command, stream=""):
    task = asyncio.create_task(replica.proposer.submit([CommandEnvelope(command)], stream=stream))
    await run_ready_tasks()
    return task


async def finish(replica, tasks):
    replica.consensus.gate.set()
    await asyncio.gather(*tasks)
    await replica.close()
