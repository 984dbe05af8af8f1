"""The common job on raftalloc: the caller process, and the cluster that it calls.

`client` uses the Python client, and `plain` a generated grpc.aio stub. `empty` calls a server that
answers at once, which gives the minimum cost of a call.
"""

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from dataclasses import astuple
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import access_pb2, allocator_pb2, events_pb2, fleet_pb2, quotas_pb2, types_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.channels import SecureChannels
from raftalloc.client.rpc.idempotency import fill_idempotencies
from raftalloc.runtime.system import SystemClock
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.files import TlsFiles
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.profiling.parts import PARTS, sampling_command, seconds_by_part
from tools.bench.support import job
from tools.bench.support.children import ROOT, Child, serve_commands
from tools.bench.support.job import AGENTS, NODES, QUOTA, drive, drive_batches, sizes

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence
    from pathlib import Path

    from raftalloc.client.rpc.sessions import SequenceRange
    from tools.bench.support.job import Job

_SERVICE: Final = "/raftalloc.api.v1.Allocator"
_PRINCIPAL: Final = "alice"
_CHUNK_SIZE: Final = 100
_SMALL: Final = (10, 16)
"""Small enough for a million to fit on a thousand nodes."""
_DAY_MS: Final = 86_400_000


class ClientJob:
    """Calls through the Python client, which batches concurrent calls."""

    def __init__(self, client: Client, _address: str, _tls: TlsFiles) -> None:
        self._allocator = client.allocator

    async def allocate(
        self, _number: int, agent: int, cpu: int, memory: int
    ) -> types_pb2.Allocation:
        response = await self._allocator.allocate(request(agent, cpu, memory))
        return response.granted.allocations[0]

    async def release(self, _number: int, held: types_pb2.Allocation) -> None:
        await self._allocator.release(release(held))


class StubJob:
    """Makes one unary call to the leader per operation, with an idempotency value."""

    def __init__(self, client: Client, address: str, tls: TlsFiles) -> None:
        channel = SecureChannels(address, tls, ()).current().raw
        self._sessions = client._caller.sessions
        self._allocate: Any = channel.unary_unary(
            f"{_SERVICE}/Allocate",
            request_serializer=allocator_pb2.AllocateRequest.SerializeToString,
            response_deserializer=allocator_pb2.AllocateResponse.FromString,
        )
        self._release: Any = channel.unary_unary(
            f"{_SERVICE}/Release",
            request_serializer=allocator_pb2.ReleaseRequest.SerializeToString,
            response_deserializer=allocator_pb2.ReleaseResponse.FromString,
        )

    async def allocate(
        self, _number: int, agent: int, cpu: int, memory: int
    ) -> types_pb2.Allocation:
        message = request(agent, cpu, memory)
        stamp = await self._stamp(message)
        response = await self._allocate(message)
        self._sessions.release(stamp)
        held: types_pb2.Allocation = response.granted.allocations[0]
        return held

    async def release(self, _number: int, held: types_pb2.Allocation) -> None:
        message = release(held)
        stamp = await self._stamp(message)
        await self._release(message)
        self._sessions.release(stamp)

    async def _stamp(
        self, message: allocator_pb2.AllocateRequest | allocator_pb2.ReleaseRequest
    ) -> SequenceRange:
        stamp = await self._sessions.acquire(1)
        fill_idempotencies([message.idempotency], [stamp])
        return stamp


class EmptyJob:
    """Makes empty calls."""

    def __init__(self, _client: Client, address: str, tls: TlsFiles) -> None:
        channel = SecureChannels(address, tls, ()).current().raw
        self._call: Any = channel.unary_unary("/empty.Empty/Call")

    async def allocate(self, _number: int, _agent: int, _cpu: int, _memory: int) -> None:
        await self._call(b"")

    async def release(self, _number: int, _held: None) -> None:
        await self._call(b"")


class Batches:
    """Sends columnar batches of `size` requests, with the releases of the previous batch."""

    def __init__(
        self,
        client: Client,
        size: int,
        agents: Sequence[int] = range(AGENTS),
        lease_ms: int = 0,
        *,
        small: bool = False,
    ) -> None:
        """Build the request templates once, since each agent always asks for the same size."""
        self._allocator = client.allocator
        self._size = size
        forms = [request(agent, *(_SMALL if small else sizes(agent))) for agent in agents]
        for form in forms:
            form.lease_ttl_ms = lease_ms
        self._request_rows = [1 + row % len(agents) for row in range(size)]
        self.first = allocator_pb2.ApplyRequest(forms=forms, form=self._request_rows)
        zeros, holders = [0] * size, [form - 1 for form in self._request_rows]
        # The constant parts of each message. Merging appends to the columns.
        self._releases = allocator_pb2.ApplyRequest(
            agents=[form.agent_id for form in forms], form=zeros, agent=holders
        ).SerializeToString()
        self._next_requests = allocator_pb2.ApplyRequest(
            forms=forms,
            form=self._request_rows,
            agent=zeros,
            allocation_id=zeros,
            fencing_token=zeros,
        ).SerializeToString()

    async def cycle(
        self, _number: int, held: allocator_pb2.ApplyResponse | None, *, last: bool = False
    ) -> allocator_pb2.ApplyResponse:
        message = self.first if held is None else self.next(held, last=last)
        return await self._allocator.apply(message)

    async def fill(self, callers: int, messages: int) -> int:
        """Create small leased allocations that are never released, and return their number."""
        forms = [request(agent, *_SMALL) for agent in range(AGENTS)]
        for form in forms:
            form.duration_ms = form.lease_ttl_ms = _DAY_MS
        message = allocator_pb2.ApplyRequest(forms=forms, form=self._request_rows)

        async def one() -> int:
            granted = 0
            for _ in range(messages):
                granted += sum(map(bool, (await self._allocator.apply(message)).fencing_token))
            return granted

        return sum(await asyncio.gather(*(one() for _ in range(callers))))

    def next(
        self, held: allocator_pb2.ApplyResponse, *, last: bool = False
    ) -> allocator_pb2.ApplyRequest:
        """Build a message that releases `held` and, unless `last` is set, requests another batch."""
        size = self._size
        ids = held.allocation_id[-size:] or [0] * size
        tokens = held.fencing_token[-size:] or [0] * size
        for other in held.others:  # Outcomes of a retried call.
            assert other.HasField("release") or other.allocate.HasField("granted"), other
            for granted in other.allocate.granted.allocations:
                row = other.row - len(held.place)
                ids[row], tokens[row] = granted.id, granted.fencing_token
        message = allocator_pb2.ApplyRequest(allocation_id=ids, fencing_token=tokens)
        message.MergeFromString(self._releases if last else self._releases + self._next_requests)
        return message


class Messages:
    """Allocates with `AllocateBatch` and releases with `release_many`."""

    def __init__(self, client: Client, size: int) -> None:
        self._allocator = client.allocator
        requests = [request(row % AGENTS, *sizes(row % AGENTS)) for row in range(size)]
        self._request_rows = allocator_pb2.AllocateBatchRequest(requests=requests)

    async def cycle(
        self, _number: int, held: allocator_pb2.AllocateBatchResponse | None, *, last: bool = False
    ) -> allocator_pb2.AllocateBatchResponse | None:
        if held is not None:
            await self._allocator.release_many(
                [release(each.granted.allocations[0]) for each in held.responses]
            )
        return None if last else await self._allocator.allocate_batch(self._request_rows)


JOBS: Final[dict[str, Callable[[Client, str, TlsFiles], Job]]] = {
    "client": ClientJob,
    "plain": StubJob,
    "empty": EmptyJob,
}


def request(agent: int, cpu: int, memory: int) -> allocator_pb2.AllocateRequest:
    return allocator_pb2.AllocateRequest(
        agent_id=f"agent_{agent}", workflow_id="bench", resources={"cpu": cpu, "memory": memory}
    )


def release(held: types_pb2.Allocation) -> allocator_pb2.ReleaseRequest:
    return allocator_pb2.ReleaseRequest(
        allocation_id=held.id, fencing_token=held.fencing_token, agent_id=held.agent_id
    )


class Sampled(LocalCluster):
    """Replicas that sample their CPU time by part."""

    def program(self, replica_id: str) -> tuple[str, ...]:
        return sampling_command(self.log(replica_id), *super().program(replica_id))


class BenchCluster:
    """A running cluster of three replicas, with nodes and a quota."""

    def __init__(self, cluster: LocalCluster, leader: str) -> None:
        self.leader = leader
        self.replicas = cluster
        self._callers: list[tuple[int, Path]] = []

    def cpu(self) -> dict[str, float]:
        """Return the CPU time of the leader, its store, and the followers with their stores.

        A `Sampled` cluster also reports it by part, such as `leader/decide`.
        """
        cluster = self.replicas
        followers = [name for name in cluster.replica_ids if name != self.leader]
        leader = cpu_seconds(cluster.pid(self.leader), children=False)
        total = cpu_seconds(cluster.pid(self.leader))
        return {
            "leader": leader,
            "leader_store": total - leader,
            "followers": sum(cpu_seconds(cluster.pid(name)) for name in followers),
            **(self._by_part(followers) if isinstance(cluster, Sampled) else {}),
        }

    def _by_part(self, followers: Sequence[str]) -> dict[str, float]:
        """Return CPU time by part for the callers, the leader and the followers."""
        pid, log = self.replicas.pid, self.replicas.log
        kinds = {
            "client": self._callers,
            "leader": [(pid(self.leader), log(self.leader))],
            "followers": [(pid(name), log(name)) for name in followers],
        }
        result = {f"{kind}/{part}": 0.0 for kind in kinds for part in PARTS}
        for kind, processes in kinds.items():
            for process in processes:
                for part, seconds in seconds_by_part(*process).items():
                    result[f"{kind}/{part}"] += seconds
        return result

    def is_compiled(self) -> bool:
        """Return whether every replica has logged that its fast path is ready or unavailable."""
        logs = (self.replicas.log(name).read_text() for name in self.replicas.replica_ids)
        return all(
            "fast path is enabled" in log or "batches use the slow path" in log for log in logs
        )

    async def wait_compiled(self) -> None:
        """Wait for compilation, which would take a core from the measurement."""
        while not self.is_compiled():  # noqa: ASYNC110 - in other processes
            await asyncio.sleep(0.1)

    async def bind_agent(self) -> TlsFiles | None:
        """Bind a new principal to the agents' grandparent quota, and return its TLS files."""
        config = self.replicas.config
        authority = CertificateAuthority(
            config.tls.directory, config.cluster_id, SystemClock().wall_ms() // 1000
        )
        authority.issue_client(_PRINCIPAL, file=_PRINCIPAL)
        binding = access_pb2.Binding(
            principal=_PRINCIPAL,
            role="agent",
            quota="division",
            max_priority=types_pb2.PRIORITY_MEDIUM,
        )
        async with Client(self.replicas.endpoints, tls=self.replicas.tls) as client:
            await client.access.bind(access_pb2.BindRequest(binding=binding))
        return config.tls_files(_PRINCIPAL)

    async def start_rollups(self) -> None:
        """Start the rollup worker of every replica, by sending it a query."""
        for endpoint in self.replicas.endpoints:
            async with Client([endpoint], tls=self.replicas.tls, stale=True) as client:
                await client.events.history(events_pb2.HistoryRequest())

    async def caller(
        self,
        name: str,
        address: str = "",
        batch: int = 0,
        module: str = "tools.bench.support.harness",
        tls: TlsFiles | None = None,
        tree: Path = ROOT,
    ) -> Child:
        """Start a caller process for one of JOBS, or for batches. `address` defaults to the leader's."""
        tls = tls or self.replicas.tls
        assert tls is not None, "the cluster has no certificates"
        log = self.replicas.directory / f"{name}.log"
        child = await Child.start(
            sampling_command(log, module),
            log,
            tree,
            job=name,
            batch=batch,
            endpoints=self.replicas.endpoints,
            address=address or self.replicas.endpoint(self.leader),
            tls=astuple(tls),
        )
        await child.ready()
        self._callers.append((child.pid, log))
        return child


@asynccontextmanager
async def started(
    directory: Path,
    nodes: int = NODES,
    *,
    kind: type[LocalCluster] = Sampled,
    settings: Mapping[str, Mapping[str, int | str]] | None = None,
) -> AsyncIterator[BenchCluster]:
    """Start a cluster with synced storage, a fleet and a quota tree of three levels.

    `kind` runs the replicas, by default with CPU sampling.
    """
    async with kind.create(directory, any_ports=True, settings=settings) as cluster:
        cluster.start()
        await cluster.wait_responsive()
        leader = await cluster.wait_leader()
        async with Client(
            cluster.endpoints, tls=cluster.tls, timeout=50, attempt_timeout=25
        ) as client:
            for name, parent in (("division", "root"), ("team", "division"), ("agent", "team")):
                limits = {"cpu": QUOTA * AGENTS, "memory": QUOTA * AGENTS}
                await client.quotas.set_quota(
                    quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent, limits=limits)
                )
            fleet = [_node(row, *each) for row, each in enumerate(job.nodes(nodes))]
            for first in range(0, nodes, _CHUNK_SIZE):
                block = fleet[first : first + _CHUNK_SIZE]
                await asyncio.gather(*(client.fleet.register_node(each) for each in block))
        yield BenchCluster(cluster, leader)


def _node(row: int, cpu: int, memory: int) -> fleet_pb2.RegisterNodeRequest:
    capacity = {"cpu": cpu, "memory": memory}
    return fleet_pb2.RegisterNodeRequest(node_id=f"node-{row}", capacity=capacity, static=True)


async def main(options: dict[str, Any]) -> None:
    """Serve commands until stdin closes."""
    tls = TlsFiles(*options["tls"])
    # Long timeouts avoid retries, which would distort the measurement.
    async with Client(options["endpoints"], tls=tls, timeout=50, attempt_timeout=25) as client:

        async def handle(command: str, arguments: dict[str, Any]) -> Any:
            size = options["batch"]
            if size:
                if command == "fill":
                    return await Batches(client, size).fill(**arguments)
                if command == "messages":
                    return await drive_batches(Messages(client, size), size, **arguments)
                batches = Batches(client, size, lease_ms=arguments.pop("lease_ms", 0))
                return await drive_batches(batches, size, **arguments)
            return await drive(JOBS[options["job"]](client, options["address"], tls), **arguments)

        await serve_commands(handle)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
