"""The jobs and LLM calls of the company's teams."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from random import Random  # noqa: TID251 - it is seeded
from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftalloc.api.v1 import allocator_pb2, analytics_pb2, throttle_pb2, types_pb2
from raftalloc.client.rpc.transport import Transport
from raftalloc.errors import Rejected
from raftalloc.server.rpc import SERVICES

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS
TIMEOUT_SECONDS: Final = 120
POSTGRESQL: Final = "db_connections.postgresql"
_PACKAGE: Final = "raftalloc.api.v1"


@dataclass(frozen=True, slots=True)
class Job:
    """A kind of job. `amounts` are in cores, GB, GPUs and connections, of which it uses the share `use`."""

    agent_type: str
    workflow: str
    amounts: dict[str, int]
    hours: float
    per_day: float
    use: float
    pool: str
    gpu_models: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Caller:
    """A user of one model. To keep the run short, each call stands for a batch of `tokens` of input."""

    agent_type: str
    workflow: str
    provider: str
    model: str
    tokens: int
    per_day: float


PRETRAIN: Final = Job(
    "trainer", "pretrain", {"gpu": 8, "cpu": 32, "memory": 256}, 12, 1.2, 0.9, "training", ("H100",)
)
FINETUNE: Final = Job(
    "trainer", "finetune", {"gpu": 2, "cpu": 8, "memory": 64}, 5, 8, 0.7, "training", ("A100",)
)
EVALUATE: Final = Job("evaluator", "eval", {"gpu": 1, "cpu": 4, "memory": 16}, 2, 6, 0.3, "serving")
EMBED: Final = Job("embedder", "index", {"gpu": 2, "cpu": 8, "memory": 32}, 4, 6, 0.6, "serving")
SUPPORT: Final = Job("support_bot", "tickets", {"cpu": 4, "memory": 8}, 6, 6, 0.2, "batch")
LOAD: Final = Job("etl", "load", {"cpu": 16, "memory": 48, POSTGRESQL: 12}, 3, 7, 0.8, "batch")
AUDIT: Final = Job("auditor", "audit", {"cpu": 4, "memory": 8, POSTGRESQL: 4}, 2, 4, 0.5, "batch")
JOBS: Final = (PRETRAIN, FINETUNE, EVALUATE, EMBED, SUPPORT, LOAD, AUDIT)
REVIEW: Final = Caller("auditor", "audit", "anthropic", "claude-sonnet-4-5", 400_000, 9)
CALLERS: Final = (
    Caller("support_bot", "tickets", "openai", "gpt-5-mini", 1_200_000, 12),
    Caller("support_bot", "tickets", "anthropic", "claude-sonnet-4-5", 600_000, 8),
    Caller("evaluator", "eval", "openai", "gpt-5", 900_000, 7),
    REVIEW,
)


@dataclass(slots=True)
class Workload:
    """Sends the work without client sessions, which would expire at each step of the clock."""

    transport: Transport
    counts: Counter[str] = field(default_factory=Counter)
    _random: Random = field(default_factory=lambda: Random(0))
    _running: list[tuple[int, Job, types_pb2.Allocation]] = field(default_factory=list)

    def pick_step_ms(self) -> int:
        return self._random.randint(40 * MINUTE_MS, 120 * MINUTE_MS)

    async def run_step(self, now_ms: int, days: float, run: str) -> None:
        """Finish the jobs that are due, and start the work of `days` average days under a run's name."""
        due = [each for each in self._running if each[0] <= now_ms]
        self._running = [each for each in self._running if each[0] > now_ms]
        await asyncio.gather(
            *(self._finish(job, allocation) for _, job, allocation in due),
            *(self._start(job, now_ms, run) for job in self._draw(JOBS, days)),
            *(self.call(each, f"{each.workflow}-{run}") for each in self._draw(CALLERS, days)),
        )

    def _draw[T: (Job, Caller)](self, kinds: tuple[T, ...], days: float) -> list[T]:
        return [
            each for each in kinds for _ in range(int(each.per_day * days + self._random.random()))
        ]

    async def _start(self, job: Job, now_ms: int, run: str) -> None:
        length_ms = int(job.hours * self._random.uniform(0.5, 1.5) * HOUR_MS)
        limit_ms = (length_ms // HOUR_MS + 3) * HOUR_MS
        for allocation in await self.submit(job, f"{job.workflow}-{run}", limit_ms):
            self._running.append((now_ms + length_ms, job, allocation))

    async def submit(
        self, job: Job, workflow_id: str, duration_ms: int
    ) -> list[types_pb2.Allocation]:
        """Return a job's allocation, if it starts at once. One that waits runs for its whole duration."""
        request = allocator_pb2.AllocateRequest(
            agent_type=job.agent_type,
            agent_id=self._pick_agent(job.agent_type),
            workflow_id=workflow_id,
            resources={
                kind: amount * (1024 if kind == "memory" else 1000)
                for kind, amount in job.amounts.items()
            },
            gpu_models=job.gpu_models,
            constraints=[{"key": "pool", "operator": "OPERATOR_IN", "values": [job.pool]}],
            duration_ms=duration_ms,
            wait_ms=6 * HOUR_MS,
        )
        response = await self._send("Allocator/Allocate", request)
        self.counts["jobs"] += 1
        return list(response.granted.allocations)

    async def _finish(self, job: Job, allocation: types_pb2.Allocation) -> None:
        holder = {
            "allocation_id": allocation.id,
            "agent_id": allocation.agent_id,
            "fencing_token": allocation.fencing_token,
        }
        share = job.use * self._random.uniform(0.8, 1.1)
        used = {kind: int(amount * share) for kind, amount in allocation.resources.items()}
        report = analytics_pb2.ReportUseRequest(used=used, peak=used, **holder)
        try:
            await self._send("Analytics/ReportUse", report)
            await self._send("Allocator/Release", allocator_pb2.ReleaseRequest(**holder))
        except Rejected:  # A budget or a maintenance window has ended it.
            self.counts["jobs that were ended"] += 1

    async def call(self, caller: Caller, workflow_id: str) -> None:
        tokens = int(caller.tokens * self._random.uniform(0.4, 1.6))
        identity = throttle_pb2.ThrottleCaller(
            name=caller.provider,
            agent_type=caller.agent_type,
            agent_id=self._pick_agent(caller.agent_type),
            workflow_id=workflow_id,
            model=caller.model,
        )
        usage = {"requests": 1, "input_tokens": tokens, "output_tokens": tokens // 8}
        cost = {**usage, "tokens": tokens + tokens // 8}
        try:
            request = throttle_pb2.AcquireRequest(caller=identity, cost=cost)
            permit = await self._send("Throttle/Acquire", request)
        except Rejected:
            permit = None
        if not (permit and permit.granted):
            self.counts["rejected LLM calls"] += 1
            return
        report = throttle_pb2.SettleRequest(
            name=caller.provider,
            permit_id=permit.permit_id,
            caller=identity,
            used=cost,
            usage={**usage, "cache_read_tokens": tokens // 2},
        )
        await self._send("Throttle/Settle", report)
        self.counts["LLM calls"] += 1

    def _pick_agent(self, agent_type: str) -> str:
        return f"{agent_type}_{self._random.randint(1, 6):02}"

    async def _send(self, name: str, request: Message) -> Any:
        service, _, method = name.partition("/")
        output = SERVICES[f"{_PACKAGE}.{service}"].methods_by_name[method].output_type
        response, _ = await self.transport.unary(
            f"/{_PACKAGE}.{name}", request, GetMessageClass(output), timeout=TIMEOUT_SECONDS
        )
        return response
