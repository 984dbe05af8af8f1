"""Endless traffic for `demo --ui`. Jobs last minutes, so that there is time to look at them."""

import asyncio
import contextlib
import itertools
import math
from random import Random  # noqa: TID251 - seeded
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1 import allocator_pb2, analytics_pb2, throttle_pb2, types_pb2
from raftalloc.cli.commands.demo.showcase import MODELS
from raftalloc.client.model.placement import Terms
from raftalloc.client.model.requests import ResourceRequest
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc.client.client import Client

DURATION_SECONDS: Final = (60, 300)
WAIT_SECONDS: Final = 180
WAVE_SECONDS: Final = 900
FAILURE_SECONDS: Final = 32
URGENT_SECONDS: Final = 45
REPORTS_PER_SECOND: Final = 8
FULLY_REPORTED: Final = "auditor"
"""The jobs of this type report often, which is enough evidence for suggested sizes."""
FULL_REPORT_SECONDS: Final = 6


class _Tenant(NamedTuple):
    """An agent type. `jobs` is the mean number of jobs that it wants to run at once."""

    name: str
    jobs: int
    pool: str
    priority: str
    use_percent: int
    sizes: tuple[dict[str, float], ...]


# The trainer asks for more GPUs than exist, and the gap assessment exceeds its quota.
_TENANTS: Final = (
    _Tenant("data_processor", 130, "general", "low", 85, (
        {"cpu": 4, "memory": 16, "disk": 100}, {"cpu": 16, "memory": 32, "disk": 400},
        {"cpu": 24, "memory": 64, "disk": 200},
    )),
    _Tenant("policy_analyzer", 70, "general", "medium", 30, (
        {"cpu": 4, "memory": 8, "api_quota": 100}, {"cpu": 8, "memory": 16, "api_quota": 300},
    )),
    _Tenant("gap_assessment", 34, "highmem", "medium", 60, (
        {"cpu": 4, "memory": 128, "db_connections": 2}, {"cpu": 8, "memory": 384, "db_connections": 4},
    )),
    _Tenant("auditor", 20, "general", "medium", 45, (
        {"cpu": 2, "memory": 8, "disk": 50, "db_connections": 2},
    )),
    _Tenant("risk_analyzer", 70, "inference", "high", 70, (
        {"cpu": 2, "memory": 8, "gpu": 0.5}, {"cpu": 6, "memory": 24, "gpu": 1},
    )),
    _Tenant("model_trainer", 20, "training", "medium", 90, (
        {"cpu": 32, "memory": 384, "gpu": 4}, {"cpu": 64, "memory": 768, "gpu": 8},
    )),
)  # fmt: skip
_USE_PERCENT: Final = {tenant.name: tenant.use_percent for tenant in _TENANTS}
_URGENT: Final = _TENANTS[-1]._replace(priority="critical")
_LLM_CALLERS: Final = ("policy_analyzer", "gap_assessment", "auditor", "risk_analyzer")


class Traffic:
    """Submits jobs, reports their use and calls rate-limited providers, once a second."""

    def __init__(self, client: Client, seed: int) -> None:
        self._client = client
        self._rng = Random(seed)
        self._numbers = itertools.count(1)
        self._page_after = 0
        self._reported_ms: dict[int, int] = {}

    async def fill(self) -> None:
        """Submit enough jobs to make the cluster busy at once."""
        jobs = [tenant for tenant in _TENANTS for _ in range(tenant.jobs)]
        await self._submit(sorted(jobs, key=lambda _: self._rng.random()))

    async def run(self) -> None:
        """Continue until cancelled."""
        clock = asyncio.get_running_loop().time
        due = clock()
        for second in itertools.count():
            due = max(due + 1, clock())
            await asyncio.sleep(due - clock())
            # The user is free to kill replicas, end jobs and change limits.
            with contextlib.suppress(Unavailable, OutcomeUnknown, Rejected):
                await self.step(second)

    async def step(self, second: int) -> None:
        """Make the calls of one second. They run concurrently, to share log entries."""
        jobs = await self._next_jobs(second)
        callers = [job for job in jobs if job.agent_type in _LLM_CALLERS]
        await asyncio.gather(
            self._submit(self._choose_arrivals(second)),
            *map(self._report_use, jobs),
            *map(self._call_llm, callers[:2]),
        )
        if second % FAILURE_SECONDS == 0:
            await self._trip_breaker()

    def _choose_arrivals(self, second: int) -> list[_Tenant]:
        arrivals = [_URGENT] if second % URGENT_SECONDS == 0 else []  # It preempts other training.
        for phase, tenant in enumerate(_TENANTS):
            wave = 1 + 0.3 * math.sin(phase + math.tau * second / WAVE_SECONDS)
            if self._rng.random() < wave * tenant.jobs / (sum(DURATION_SECONDS) / 2):
                arrivals.append(tenant)
        return arrivals

    async def _submit(self, tenants: list[_Tenant]) -> None:
        rng = self._rng
        requests = [
            ResourceRequest(
                agent_id=f"{tenant.name}_{rng.randint(1, 12):02d}",
                workflow_id=f"review-{next(self._numbers) // 8:04d}",
                resources=rng.choice(tenant.sizes),
                priority=tenant.priority,
                duration=rng.randint(*DURATION_SECONDS),
                wait=WAIT_SECONDS,
                terms=Terms(pool=tenant.pool),
            ).to_message()
            for tenant in tenants
        ]
        if requests:
            batch = allocator_pb2.AllocateBatchRequest(requests=requests)
            await self._client.allocator.allocate_batch(batch)

    async def _next_jobs(self, second: int) -> list[types_pb2.Allocation]:
        """Return a few live jobs, visiting all of them in turn."""
        request = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_LIVE)
        if second % FULL_REPORT_SECONDS == 0:
            request.agent_type = FULLY_REPORTED
            return list((await self._client.allocator.list(request)).allocations)
        request.page_size = REPORTS_PER_SECOND
        request.page_after = self._page_after
        page = await self._client.allocator.list(request)
        self._page_after = page.next_page_after
        return [job for job in page.allocations if job.agent_type in _USE_PERCENT]

    async def _report_use(self, job: types_pb2.Allocation) -> None:
        """Report a job's use since its previous report."""
        now_ms = SystemClock().wall_ms()
        window_ms = max(now_ms - self._reported_ms.get(job.id, now_ms), 0)
        oldest_ms = now_ms - 1000 * max(DURATION_SECONDS)
        recent = {each: ms for each, ms in self._reported_ms.items() if ms > oldest_ms}
        self._reported_ms = recent | {job.id: now_ms}
        percent = _USE_PERCENT[job.agent_type] + self._rng.randint(-10, 10)
        used = {
            kind: amount * percent // 100
            for kind, amount in job.resources.items()
            if kind in ("cpu", "memory", "gpu")
        }
        await self._client.analytics.report_use(
            analytics_pb2.ReportUseRequest(
                allocation_id=job.id,
                fencing_token=job.fencing_token,
                agent_id=job.agent_id,
                used=used,
                window_ms=window_ms,
            )
        )

    async def _call_llm(self, job: types_pb2.Allocation) -> None:
        rng = self._rng
        caller = throttle_pb2.ThrottleCaller(
            name="openai",
            agent_id=job.agent_id,
            workflow_id=job.workflow_id,
            model=rng.choice(MODELS),
        )
        usage = throttle_pb2.Bill(
            input_tokens=rng.randint(500, 4000),
            output_tokens=rng.randint(100, 1200),
            cache_read_tokens=rng.choice((0, 2048)),
        )
        cost = throttle_pb2.Cost(requests=1, tokens=usage.input_tokens + usage.output_tokens)
        await self._call(caller, cost, throttle_pb2.Feedback(successes=1), usage)

    async def _trip_breaker(self) -> None:
        caller = throttle_pb2.ThrottleCaller(name="regulation-feed", agent_type="policy_analyzer")
        await self._call(caller, throttle_pb2.Cost(requests=1), throttle_pb2.Feedback(failures=25))

    async def _call(
        self,
        caller: throttle_pb2.ThrottleCaller,
        cost: throttle_pb2.Cost,
        feedback: throttle_pb2.Feedback,
        usage: throttle_pb2.Bill | None = None,
    ) -> None:
        throttle = self._client.throttle
        permit = await throttle.acquire(throttle_pb2.AcquireRequest(caller=caller, cost=cost))
        if permit.granted:
            await throttle.settle(
                throttle_pb2.SettleRequest(
                    name=caller.name, permit_id=permit.permit_id, feedback=feedback, usage=usage
                )
            )
