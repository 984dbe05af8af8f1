"""Start a process of real managers from any source tree, and collect what they have done."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from raftalloc import ResourceManager
from raftalloc.api.v1.quotas_pb2 import SetQuotaRequest
from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.busy.managers import programs
from tools.bench.busy.managers.programs import Record
from tools.bench.support.children import Child

_POLL_SECONDS: Final = 0.25
_WAIT_SECONDS: Final = 660


class Crowd:
    """The managers of one process. `record` grows until `take` returns it."""

    def __init__(self, child: Child) -> None:
        self.child = child
        self.record = Record()

    async def start(self, program: str, **arguments: Any) -> None:
        """Run a method of `Programs` for each manager."""
        await self.child.call("start", program=program, **arguments)

    async def pace(self, rate: float) -> None:
        await self.child.call("pace", rate=rate)

    async def offer(self, rate: float) -> None:
        await self.child.call("offer", rate=rate)

    async def saturate(self) -> None:
        await self.child.call("saturate")

    async def pause(self) -> None:
        await self.child.call("set_paused", is_paused=True)

    async def resume(self) -> None:
        await self.child.call("set_paused", is_paused=False)

    async def wait_until(self, condition: Callable[[Record], bool]) -> None:
        async with asyncio.timeout(_WAIT_SECONDS):
            await self.collect()
            while not condition(self.record):
                await asyncio.sleep(_POLL_SECONDS)
                await self.collect()

    async def take(self) -> Record:
        """Return the record, and begin a new one."""
        await self.collect()
        record = self.record
        self.record = Record()
        return record

    async def finish(self) -> Record:
        """Wait for every program to end, and return the record."""
        await self.wait_until(lambda record: not record.running)
        return await self.take()

    async def collect(self) -> None:
        part = Record(**await self.child.call("collect"))
        self.record.grant_times += part.grant_times
        self.record.latencies += part.latencies
        self.record.queued += part.queued
        self.record.errors.update(part.errors)
        self.record.running = part.running


@asynccontextmanager
async def open_crowd(
    cluster: LocalCluster, tree: Path, managers: int, tenant: str = ""
) -> AsyncIterator[Crowd]:
    """Yield managers that have not connected yet. With `tenant`, they are confined to that new quota."""
    child = await Child.start(
        programs.__name__,
        cluster.directory / "managers.log",
        tree=tree,
        endpoints=cluster.endpoints,
        tls=cluster.config.tls.directory,
        token=await _create_tenant(cluster, tenant) if tenant else None,
    )
    try:
        await child.call("open", managers=managers)
        yield Crowd(child)
    finally:
        await child.kill()


async def _create_tenant(cluster: LocalCluster, name: str) -> str:
    """Return the token of a new principal with its own quota."""
    async with ResourceManager(config_path=cluster.config.path, timeout=60) as admin:
        await admin.client.quotas.set_quota(SetQuotaRequest(agent_type=name))
        await admin.bind_role(name, "agent", quota=name)
        return (await admin.issue_token(name)).secret
