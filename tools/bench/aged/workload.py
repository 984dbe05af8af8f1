"""A month of steady work, in steps of nine simulated minutes.

In each step, every holder renews its lease, and short-lived clients run tasks under names
that never recur. A step is shorter than a session's idle timeout, so the holders' sessions stay
open for the whole month.

One short-lived client in `MANAGER_EVERY` is a `ResourceManager` with its own connection and limiter.
The others do the same work through a `Client` on a shared connection, which costs far less time.
"""

import asyncio
import itertools
from collections import Counter
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

from raftalloc import ResourceManager, TokenUsage
from raftalloc.api.v1 import allocator_pb2, throttle_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.transport import Transport
from tools.bench.aged.holders import Holders
from tools.bench.support.harness import release

STEP_MS: Final = 540_000
STEPS_PER_DAY: Final = 86_400_000 // STEP_MS
TASKS_PER_CLIENT: Final = 5
MANAGER_EVERY: Final = 20
LIMIT: Final = "llm"
TEAM: Final = "research"
_MODEL: Final = "small"
_NODES: Final = 50
_TIMEOUT_SECONDS: Final = 60


@dataclass(frozen=True, slots=True)
class Size:
    """The length of a run, its long-lived holders, and its short-lived clients in total."""

    days: int
    holders: int
    clients: int

    @property
    def steps(self) -> int:
        return self.days * STEPS_PER_DAY


class _SharedTransport:
    """A connection that stays open when one of its clients closes."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    async def close(self) -> None:
        """Leave the connection to the cluster, which owns it."""


class Workload:
    """The clients of one run. `counts` has the work done so far."""

    def __init__(self, cluster: LocalCluster, size: Size) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._size = size
        self._holders = Holders(cluster)
        self._name_numbers = itertools.count()

    def connect(self) -> ResourceManager:
        return ResourceManager(config_path=self._cluster.config.path, timeout=_TIMEOUT_SECONDS)

    async def set_up(self) -> None:
        """Register the fleet, prices and budgets, and grant the long-lived allocations."""
        async with self.connect() as manager:
            for number in range(_NODES):
                await manager.register_node(f"node-{number}", {"cpu": 64}, static=True)
            await manager.set_rate_limit(LIMIT, requests="100000/s", tokens="100000000/s")
            token_prices = {LIMIT: {"input_tokens": 2, "output_tokens": 10}}
            await manager.set_prices({"cpu": 0.04}, token_rates=token_prices, currency="USD")
            await manager.set_quota("holder", {"cpu": self._size.holders})
            await manager.set_quota(
                TEAM, {}, budgets={"cost": "100000/month"}, workflow_budgets={"cost": 5}
            )
        await self._holders.acquire(self._size.holders, lease_ms=3 * STEP_MS)

    async def run_step(self, step: int) -> None:
        await self._holders.renew()
        self.counts["renewals"] += self._size.holders
        clients_due = self._size.clients * (step + 1) // self._size.steps
        numbers = range(self.counts["clients"], clients_due)
        runs = [
            self._run_client() if number % MANAGER_EVERY else self._run_manager()
            for number in numbers
        ]
        await asyncio.gather(*runs)
        self.counts["clients"] += len(numbers)

    async def _run_client(self) -> None:
        transport = _SharedTransport(self._cluster.transport(self._cluster.replica_ids[0]))
        async with Client(
            transport=transport, timeout=_TIMEOUT_SECONDS, attempt_timeout=_TIMEOUT_SECONDS
        ) as client:
            names = [self._new_name() for _ in range(TASKS_PER_CLIENT)]
            responses = await client.allocator.allocate_many(list(map(_build_task, names)))
            releases = [release(response.granted.allocations[0]) for response in responses]
            for result in await client.allocator.release_many(releases):
                assert not isinstance(result, Exception), result
            self.counts["tasks"] += len(names)
            await _call_with_permit(client, self._new_name())
            self.counts["model calls"] += 1

    async def _run_manager(self) -> None:
        async with self.connect() as manager:
            await asyncio.gather(*(self._run_task(manager) for _ in range(TASKS_PER_CLIENT)))
            await self._call_model(manager)

    async def _run_task(self, manager: ResourceManager) -> None:
        """Acquire and release under an agent ID that matches no quota, as a pod name would."""
        name = self._new_name()
        async with manager.acquire(cpu=1, agent_id=f"job-{name}", workflow_id=f"run-{name}"):
            self.counts["tasks"] += 1

    async def _call_model(self, manager: ResourceManager) -> None:
        name = self._new_name()
        limiter = manager.rate_limiter(LIMIT, agent_id=f"{TEAM}_{name}", workflow_id=f"chat-{name}")
        async with limiter.acquire(model=_MODEL, input_tokens=900, output_tokens=500) as permit:
            permit.settle(output_tokens=40, usage=TokenUsage(input=900, output=40))
        self.counts["model calls"] += 1

    def _new_name(self) -> str:
        number = next(self._name_numbers)
        # The final letter keeps a name of digits from looking like an instance number.
        return blake2b(str(number).encode(), digest_size=6).hexdigest() + "y"


def _build_task(name: str) -> allocator_pb2.AllocateRequest:
    return allocator_pb2.AllocateRequest(
        agent_id=f"job-{name}",
        workflow_id=f"run-{name}",
        resources={"cpu": 1_000},
        lease_ttl_ms=30_000,
    )


async def _call_with_permit(client: Client, name: str) -> None:
    caller = throttle_pb2.ThrottleCaller(
        name=LIMIT, agent_id=f"{TEAM}_{name}", workflow_id=f"chat-{name}", model=_MODEL
    )
    estimate = {"requests": 1, "tokens": 1_400, "input_tokens": 900, "output_tokens": 500}
    request = throttle_pb2.AcquireRequest(caller=caller, cost=estimate, permit_id=name)
    response = await client.throttle.acquire(request)
    assert response.granted, response
    used = {"requests": 1, "tokens": 940, "input_tokens": 900, "output_tokens": 40}
    await client.throttle.settle(
        throttle_pb2.SettleRequest(name=LIMIT, permit_id=name, used=used, caller=caller)
    )
