"""Call a leader by RPC name, and record how long each operation holds up the replicas' event loops."""

import asyncio
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message_factory import GetMessageClass

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.rpc import SERVICES
from tools.bench.profiling.stopwatch import pauses

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Sequence
    from pathlib import Path

CALL_SECONDS: Final = 600


class TimedCluster(LocalCluster):
    """Replicas that record the duration of their event loop steps."""

    compiled = True

    def steps_file(self, replica_id: str) -> Path:
        return self.log(replica_id).with_suffix(".steps")

    def program(self, replica_id: str) -> tuple[str, ...]:
        stopwatch = "tools.bench.profiling.stopwatch", str(self.steps_file(replica_id))
        wrapper = () if self.compiled else ("tools.bench.support.without_numba",)
        return *stopwatch, *wrapper, *super().program(replica_id)


class Caller:
    """Calls the leader by RPC name, with the request's fields as arguments."""

    def __init__(self, cluster: LocalCluster, leader: str) -> None:
        self._transport = cluster.transport(leader)

    async def call(self, rpc: str, /, **fields: Any) -> Any:
        service, name = f"raftalloc.api.v1.{rpc}".split("/")
        method = SERVICES[service].methods_by_name[name]
        response, _ = await self._transport.unary(
            f"/{service}/{name}",
            GetMessageClass(method.input_type)(**fields),
            GetMessageClass(method.output_type),
            timeout=CALL_SECONDS,
        )
        return response

    async def call_all(
        self, rpc: str, requests: Iterable[dict[str, Any]], concurrency: int = 64
    ) -> None:
        pending = iter(requests)

        async def work() -> None:
            for fields in pending:
                await self.call(rpc, **fields)

        await asyncio.gather(*(work() for _ in range(concurrency)))

    async def release(self, allocations: Sequence[Any]) -> None:
        """Release allocations in one call."""
        response = await self.call(
            "Allocator/Apply",
            form=[0] * len(allocations),
            agents=[each.agent_id for each in allocations],
            agent=range(len(allocations)),
            allocation_id=[each.id for each in allocations],
            fencing_token=[each.fencing_token for each in allocations],
        )
        assert not response.others, "not all were released"


class Probe(Caller):
    """Calls the leader and records the longest step and the CPU time of each named operation."""

    def __init__(self, cluster: TimedCluster, leader: str) -> None:
        super().__init__(cluster, leader)
        self.step_ms: dict[str, float] = {}
        self.cpu_ms: dict[str, float] = {}
        self.elections = 0
        self._cluster, self._leader = cluster, leader

    @asynccontextmanager
    async def measure(self, operation: str) -> AsyncIterator[None]:
        term = await self._wait_applied()
        seen = {
            file: len(pauses(file))
            for file in map(self._cluster.steps_file, self._cluster.replica_ids)
        }
        before = self._leader_cpu_ms()
        yield
        self.cpu_ms[operation] = self._leader_cpu_ms() - before
        self.elections += await self._wait_applied() - term
        steps = [step.cpu_ms for file, count in seen.items() for step in pauses(file)[count:]]
        self.step_ms[operation] = max(steps, default=0)

    def _leader_cpu_ms(self) -> float:
        # The clock that clock_getcpuclockid(3) returns; /proc counts only in ticks of 10 ms.
        return 1000 * time.clock_gettime(~self._cluster.pid(self._leader) << 3 | 2)

    async def _wait_applied(self) -> int:
        """Wait until every replica has applied what is committed, and return the term."""
        status = await self.call("Admin/Status")
        index = status.commit_index
        for name in self._cluster.replica_ids:
            while True:
                status = await self._cluster.status(name, seconds=CALL_SECONDS)
                if status.applied_index >= index:
                    break
                await asyncio.sleep(0.02)
        return int(status.term)
