"""Short, repeated uses of every feature beyond plain allocation.

A scenario ends early if a call is rejected or fails, so everything that it creates expires or is harmless.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.multiplex import REPLY_WAIT_MS_MAX
from raftalloc.api.v1 import access_pb2 as access
from raftalloc.api.v1 import (
    admin_pb2,
    analytics_pb2,
    audit_pb2,
    events_pb2,
    ledger_pb2,
    queue_pb2,
    simulation_pb2,
    throttle_pb2,
    types_pb2,
)
from raftalloc.api.v1 import allocator_pb2 as allocator
from raftalloc.api.v1 import fleet_pb2 as fleet
from raftalloc.api.v1 import pools_pb2 as pools
from raftalloc.api.v1 import quotas_pb2 as quotas
from raftalloc.api.v1 import reservations_pb2 as reservations
from raftalloc.cli.commands.demo import rate_limit
from raftalloc.client.batching.bypass import HeldReplyWriter
from raftalloc.client.client import Client
from raftalloc.client.model.access import generate_token
from raftalloc.client.model.requests import Priority
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from raftalloc.errors import Compacted, Forbidden, Rejected, Unauthenticated
from tools.chaos.calls import CALL_SECONDS, EXPECTED
from tools.chaos.load import holder
from tools.chaos.observers import TENANT
from tools.chaos.report import Violation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tools.chaos.calls import Calls
    from tools.chaos.cluster import ChaosCluster
    from tools.chaos.observers import Observers

AGENT: Final = f"{TENANT}_01"
PROVIDER_CALLERS: Final = 8
"""Concurrent callers per limiter. On a slow machine, one alone could never exceed the limit."""
BUDGETED: Final = f"{TENANT}-budget"
OUTSIDER: Final = "auditor_99"
NODE: Final = {"cpu": 8000, "memory": 32 * 1024}
POOL_NODES: Final = {"secure": 3, "contended": 1, "booked": 2, "serviced": 1, "slot": 1}
"""The pools that are dedicated to the tenant, and their sizes."""
ELASTIC: Final = "elastic"
PAUSE_SECONDS: Final = {
    "change_allocation": 1.0,
    "preempt": 1.0,
    "take_turns": 1.0,
    "send_batches": 1.0,
    "reserve_window": 0.5,
    "reserve_otherwise": 2.0,
    "move_node": 1.0,
    "autoscale": 1.0,
    "service_node": 2.0,
    "delegate_budget": 2.0,
    "take_permit": 1.0,
    "use_token": 3.0,
    "audit": 5.0,
    "analyze": 10.0,
}
"""The scenarios, and the mean pause between two passes of each."""


class Scenarios:
    """`passes` counts the completed passes of each scenario, and `stopped` says why the last one ended early."""

    def __init__(
        self,
        calls: Calls,
        cluster: ChaosCluster,
        observers: Observers,
        *,
        admin: Client,
        tenant: Client,
        outsider: Client,
        seed: int,
    ) -> None:
        """`tenant` is bound to the tenant's quota, and `outsider` to that of the demo's agents."""
        self.passes: Counter[str] = Counter()
        self.stopped: dict[str, str] = {}
        self._calls, self._call = calls, calls.make
        self._cluster, self._observers = cluster, observers
        self._admin, self._tenant, self._outsider = admin, tenant, outsider
        self._random = random.Random(seed)
        self._numbers = itertools.count(1)

    async def prepare(self) -> None:
        """Create the settings, quotas, pools, rate limit, prices and series that the scenarios use."""
        admin, call = self._admin, self._call
        settings = queue_pb2.SetQueueRequest(
            preemption="PREEMPTION_LOWER_PRIORITY",
            reclaim="RECLAIM_OWN",
            grace_ms=300,
            min_run_ms=0,
            preemptions_per_hour=0,
            cpu_threshold=80,
        )
        await call(admin.queue.set_queue, settings)
        await call(admin.quotas.apply_quotas, _quota_tree())
        elastic = pools.Elasticity(capacity=NODE, max_nodes=2, cooldown_ms=1000)
        for name in (*POOL_NODES, ELASTIC):
            spec = pools.PoolSpec(name=name, dedicated_to=[TENANT])
            if name == ELASTIC:
                spec.elastic.CopyFrom(elastic)
            await call(admin.pools.set_pool, pools.SetPoolRequest(spec=spec))
            for number in range(POOL_NODES.get(name, 0)):
                await self._register(f"{name}-{number}", name)
        await call(admin.pools.set_pool, pools.SetPoolRequest(spec={"name": "open"}))
        await self._register("mover", "secure")
        rate = throttle_pb2.BucketRate(
            dimension="requests", amount=rate_limit.RATE, period_ms=1000, burst=rate_limit.BURST
        )
        limit = throttle_pb2.RateLimit(name=rate_limit.NAME, rates=[rate])
        await call(admin.throttle.set_limit, throttle_pb2.SetLimitRequest(limit=limit))
        prices = analytics_pb2.PriceList(
            rates=[ledger_pb2.Rate(kind="cpu", micros_per_hour=40_000)]
        )
        await call(admin.analytics.set_prices, analytics_pb2.SetPricesRequest(prices=prices))
        await self._reserve(500, cron="* * * * *", duration_ms=30_000)

    async def repeat(self, name: str, stretch: float) -> None:
        """Run a scenario again and again until cancelled, with its pause multiplied by `stretch`."""
        while True:
            try:
                await getattr(self, name)()
                self.passes[name] += 1
            except (*EXPECTED, Compacted) as error:
                self.stopped[name] = repr(error)
            pause = PAUSE_SECONDS[name] * stretch if self.passes[name] else 0.5
            await asyncio.sleep(pause * self._random.uniform(0.5, 1.5))

    async def call_provider(self, client: Client, agent_id: str) -> None:
        """Take every permit that a rate limiter admits, until cancelled."""
        registry = LimiterRegistry(client.throttle, outage_timeout=CALL_SECONDS)
        limiter = registry.limiter(Identity(rate_limit.NAME, agent_id, "", Priority.MEDIUM))

        async def take_permits() -> None:
            while True:
                began = time.monotonic()
                with contextlib.suppress(*EXPECTED):
                    async with limiter.acquire(timeout=CALL_SECONDS):
                        self._calls.history.add("permits", began, time.monotonic())
                await asyncio.sleep(0.005)

        try:
            async with asyncio.TaskGroup() as tasks:
                for _ in range(PROVIDER_CALLERS):
                    tasks.create_task(take_permits())
        finally:
            await registry.close()

    async def change_allocation(self) -> None:
        """Read, renew, resize, report, migrate and terminate an allocation."""
        tenant, admin, call = self._tenant, self._admin, self._call
        held = holder(await self._allocate("secure", duration_ms=10_000))
        own_id = held["allocation_id"]
        await call(tenant.allocator.get, allocator.GetRequest(id=own_id))
        await call(tenant.allocator.list, allocator.ListRequest(agent_id=AGENT))
        await call(tenant.allocator.renew, allocator.RenewRequest(**held, extension_ms=1000))
        larger = {"cpu": 1500, "memory": 2048}
        await call(tenant.allocator.resize, allocator.ResizeRequest(**held, resources=larger))
        use = analytics_pb2.ReportUseRequest(**held, used={"cpu": 700}, window_ms=1000)
        await call(tenant.analytics.report_use, use)
        await call(admin.allocator.migrate, allocator.MigrateRequest(allocation_id=own_id))
        released = await call(tenant.allocator.release, allocator.ReleaseRequest(**held))
        if released.replacement_id:
            end = allocator.TerminateRequest(allocation_id=released.replacement_id, reason="drill")
            await call(admin.allocator.terminate, end)

    async def preempt(self) -> None:
        """Fill a node, displace that work, and explain and cancel a request that waits behind it."""
        tenant, call, whole = self._tenant, self._call, NODE["cpu"]
        for priority in ("PRIORITY_LOW", "PRIORITY_HIGH", "PRIORITY_MEDIUM"):
            request = _request(
                "contended", whole, priority=priority, wait_ms=2000, on_preempt="ON_PREEMPT_REQUEUE"
            )
            response = await call(tenant.allocator.allocate, request)
        if request_id := response.queued.request_id:
            await call(
                tenant.allocator.cancel,
                allocator.CancelRequest(request_id=request_id, agent_id=AGENT),
            )
        await call(tenant.queue.list_queue, queue_pb2.ListQueueRequest(without_estimates=True))
        explain = allocator.ExplainRequest(request=request, without_estimate=True)
        await call(tenant.allocator.explain, explain)
        await asyncio.sleep(2)

    async def take_turns(self) -> None:
        """Pass one slot from request to request. The leader holds each reply until its grant."""
        writer = HeldReplyWriter(self._tenant.allocator._bypass, REPLY_WAIT_MS_MAX)
        allocate = partial(self._tenant.allocator.allocate, _writer=writer)
        wait = {"wait_ms": 3000, "lease_ttl_ms": 20_000, "renews_wait": True}
        for _ in range(3):
            await self._call(allocate, _request("slot", NODE["cpu"], duration_ms=300, **wait))

    async def send_batches(self) -> None:
        """Allocate in columns, largest first, and as a spread gang."""
        service, call = self._tenant.allocator, self._call
        requests = [_request("secure", 100 * size) for size in (1, 3, 2)]
        rows = await call(service.allocate_many, requests)
        granted = [row.granted.allocations for row in rows if not isinstance(row, Exception)]
        held = [holder(each, AGENT) for each in itertools.chain(*granted)]
        if held:
            await call(service.release_many, [allocator.ReleaseRequest(**each) for each in held])
        batch = allocator.AllocateBatchRequest(requests=requests, largest_first=True)
        await call(service.allocate_batch, batch)
        gang = _request("secure", 200, count=2, gang=True)
        gang.terms.gang_layout = types_pb2.Terms.GANG_LAYOUT_STRICT_SPREAD
        await call(service.allocate, gang)

    async def reserve_window(self) -> None:
        """Book most of a node, let other work compete for the pool, and draw all of the reservation."""
        allocate = self._tenant.allocator.allocate
        start_ms = self._calls.cluster_ms + 1500
        booking = await self._reserve(
            6000, start_ms=start_ms, duration_ms=2500, idle_timeout_ms=60_000
        )
        await self._call(
            self._tenant.reservations.get, reservations.GetReservationRequest(id=booking.id)
        )
        while self._calls.cluster_ms < start_ms:
            duration_ms = self._random.randint(500, 2500)
            await self._call(allocate, _request("booked", 3000, duration_ms=duration_ms))
            await asyncio.sleep(0.3)
        floor = self._calls.floor
        draw = _request("", 6000, reservation_id=booking.id, resources={"cpu": 6000})
        response = await self._call(allocate, draw)
        if response.HasField("rejected"):
            row = (response.index, floor, booking.id, response.rejected.code)
            self._calls.history.add("refused_draws", *row)
        await asyncio.sleep(2)

    async def reserve_otherwise(self) -> None:
        """Fire a conditional reservation, book two nodes, and share and cancel a standing one."""
        service, call, trigger = self._tenant.reservations, self._call, self._name("alarm")
        await self._reserve(300, on_trigger=trigger, duration_ms=1000, expires_after_ms=20_000)
        await call(service.trigger, reservations.TriggerRequest(name=trigger))
        await self._reserve(200, nodes=2, earliest=True, duration_ms=1000)
        standing = await self._reserve(200, standing=True, idle_timeout_ms=20_000)
        await asyncio.sleep(1.2)
        await call(self._tenant.allocator.allocate, _request("booked", resources={"cpu": 100}))
        await call(service.list, reservations.ListReservationsRequest())
        await call(service.cancel, reservations.CancelReservationRequest(id=standing.id))

    async def move_node(self) -> None:
        """Move a node with another tenant's work into a dedicated pool, which that tenant then asks for."""
        running = self._random.choice(("RUNNING_KEEP", "RUNNING_DRAIN", "RUNNING_PREEMPT"))
        for pool in ("open", "secure"):
            move = pools.MoveNodesRequest(node_ids=["mover"], pool=pool, running=running)
            await self._call(self._admin.pools.move_nodes, move)
            await self._call(self._outsider.allocator.allocate, _request(pool, agent_id=OUTSIDER))
        await self._call(self._admin.pools.list_pools, pools.ListPoolsRequest())

    async def autoscale(self) -> None:
        """Queue work for the elastic pool, and create and delete its nodes as an autoscaler would."""
        service, call = self._admin.pools, self._call
        if self._random.random() < 0.4:
            await call(self._tenant.allocator.allocate, _request(ELASTIC, 6000, wait_ms=5000))
        await call(service.scale_pool, pools.ScalePoolRequest(name=ELASTIC))
        for node in (await call(service.get_pool, pools.GetPoolRequest(name=ELASTIC))).managed:
            if node.stage == "ORDERED" and self._random.random() < 0.2:
                await call(service.abandon_order, pools.AbandonOrderRequest(node_id=node.node_id))
            elif node.stage == "ORDERED":
                await self._register(node.node_id, ELASTIC)
            elif node.stage == "REMOVING":
                await call(
                    service.confirm_removal, pools.ConfirmRemovalRequest(node_id=node.node_id)
                )

    async def service_node(self) -> None:
        """Add a node that reports its load, then cordon, drain and remove it."""
        service, call, node_id = self._admin.fleet, self._call, self._name("serviced-extra")
        await self._register(node_id, "serviced", static=False)
        await call(self._tenant.allocator.allocate, _request("serviced", 5000, count=2))
        use = fleet.NodeUse(node_id=node_id, shares={"cpu": self._random.choice((300, 950))})
        await call(service.heartbeat, fleet.HeartbeatRequest(node_ids=[node_id], measured=[use]))
        await call(service.cordon, fleet.CordonRequest(node_id=node_id))
        await call(service.uncordon, fleet.UncordonRequest(node_id=node_id))
        await call(service.drain, fleet.DrainRequest(node_id=node_id))
        await call(service.list_nodes, fleet.ListNodesRequest(node_id=node_id))
        await call(service.remove_node, fleet.RemoveNodeRequest(node_id=node_id, force=True))

    async def delegate_budget(self) -> None:
        """Spend and return a delegated budget, and create and delete a quota."""
        service, call, agent_id = self._tenant.quotas, self._call, f"{BUDGETED}_01"
        token = generate_token()
        delegation = quotas.DelegateBudgetRequest(
            agent_id=agent_id, amounts_unit_s={"cpu": 60_000}, token=token, ttl_ms=20_000
        )
        delegated = await call(service.delegate_budget, delegation)
        request = _request("secure", agent_id=agent_id)
        request.terms.budget_token = token
        await call(self._tenant.allocator.allocate, request)
        await call(service.get_quota_usage, quotas.GetQuotaUsageRequest(agent_type=BUDGETED))
        await call(
            service.return_budget, quotas.ReturnBudgetRequest(delegation_id=delegated.delegation_id)
        )
        name = self._name("project")
        await call(
            self._admin.quotas.set_quota, quotas.SetQuotaRequest(agent_type=name, parent=TENANT)
        )
        await call(self._admin.quotas.delete_quota, quotas.DeleteQuotaRequest(agent_type=name))

    async def take_permit(self) -> None:
        """Compete with the rate limiters through the one-call API, and report a failure."""
        service, call = self._tenant.throttle, self._call
        caller = throttle_pb2.ThrottleCaller(name=rate_limit.NAME, agent_id=AGENT)
        cost, began = throttle_pb2.Cost(requests=1), time.monotonic()
        permit = await call(
            service.acquire, throttle_pb2.AcquireRequest(caller=caller, cost=cost, wait_ms=1000)
        )
        if permit.granted:
            self._calls.history.add("permits", began, time.monotonic())
            settlement = throttle_pb2.SettleRequest(
                name=rate_limit.NAME,
                permit_id=permit.permit_id,
                used=cost,
                feedback={"failures": 1},
            )
            await call(service.settle, settlement)
        await call(
            service.explain_throttle, throttle_pb2.ExplainThrottleRequest(caller=caller, cost=cost)
        )

    async def use_token(self) -> None:
        """Allocate with a bearer token, which must fail outside its scope and once it is revoked."""
        service, token = self._admin.access, generate_token()
        issue = access.IssueTokenRequest(principal=TENANT, token=token, ttl_ms=86_400_000)
        issued = await self._call(service.issue_token, issue)
        async with Client(self._cluster.endpoints, tls=self._cluster.tls, token=token) as client:
            allocate = client.allocator.allocate
            await self._call(allocate, _request("secure"))
            outside = _request("", agent_id=OUTSIDER)
            await self._expect(Forbidden, allocate, outside, "outside the token's scope")
            await self._call(
                service.revoke_token, access.RevokeTokenRequest(token_id=issued.token.id)
            )
            await self._expect(
                Unauthenticated, allocate, _request("secure"), "with a revoked token"
            )

    async def audit(self) -> None:
        """Read the audit trail and the access tables."""
        admin, call = self._admin, self._call
        await call(admin.audit.read, audit_pb2.AuditReadRequest(page_size=20, newest_first=True))
        await call(admin.access.list_access, access.ListAccessRequest())

    async def analyze(self) -> None:
        """Query the rollups, analytics, a past state and a simulation, all served by worker processes."""
        admin, call, now_ms = self._admin, self._call, self._calls.cluster_ms
        await self._observers.read_rollups(self._random.choice(self._cluster.replica_ids), now_ms)
        await call(admin.usage.report, ledger_pb2.ReportRequest(by="team", from_ms=now_ms - 60_000))
        await call(
            admin.events.history, events_pb2.HistoryRequest(agent_id=AGENT, from_ms=now_ms - 10_000)
        )
        for method, request in (
            (admin.analytics.trends, analytics_pb2.TrendsRequest()),
            (admin.analytics.efficiency, analytics_pb2.EfficiencyRequest()),
            (admin.analytics.bottlenecks, analytics_pb2.BottlenecksRequest()),
            (admin.analytics.forecast, analytics_pb2.ForecastRequest(kind="cpu")),
            (admin.analytics.cost, analytics_pb2.CostRequest()),
        ):
            await call(method, request)
        step = simulation_pb2.WhatIfStep(allocate=_request("secure"))
        await call(admin.simulation.what_if, simulation_pb2.WhatIfRequest(steps=[step]))
        await call(
            admin.admin.read_state, admin_pb2.ReadStateRequest(at_index=self._calls.floor - 10)
        )

    def _name(self, prefix: str) -> str:
        return f"{prefix}-{next(self._numbers)}"

    async def _register(self, node_id: str, pool: str, *, static: bool = True) -> None:
        request = fleet.RegisterNodeRequest(
            node_id=node_id, capacity=NODE, attributes={"pool": pool}, static=static
        )
        await self._call(self._admin.fleet.register_node, request)

    async def _allocate(self, pool: str, **fields: Any) -> types_pb2.Allocation:
        response = await self._call(self._tenant.allocator.allocate, _request(pool, **fields))
        if not any(each.fencing_token for each in response.granted.allocations):
            raise Rejected(response.rejected.code, response.rejected.message)
        return response.granted.allocations[0]

    async def _reserve(self, cpu: int, **fields: Any) -> reservations.Reservation:
        """Book at the lowest priority, so that no work under notice can delay a draw."""
        request = reservations.ReserveRequest(
            agent_id=AGENT,
            workflow_id=TENANT,
            priority="PRIORITY_LOW",
            pool="booked",
            resources={"cpu": cpu},
            **fields,
        )
        return (await self._call(self._tenant.reservations.reserve, request)).reservation

    async def _expect(
        self, error: type[Exception], method: Callable[..., Awaitable[Any]], request: Any, case: str
    ) -> None:
        with contextlib.suppress(error):
            response = await self._call(method, request)
            message = f"a request {case} was accepted"
            self._calls.violations.append(Violation("access", "", response.index, message))


def _request(pool: str, cpu: int = 500, **fields: Any) -> allocator.AllocateRequest:
    defaults = {
        "agent_id": AGENT,
        "workflow_id": TENANT,
        "resources": {"cpu": cpu, "memory": 1024},
        "duration_ms": 1000,
    }
    if pool:
        defaults["terms"] = types_pb2.Terms(pool=pool)
    return allocator.AllocateRequest(**{**defaults, **fields})


def _quota_tree() -> quotas.ApplyQuotasRequest:
    """Return the tenant's quota, and a child with a guarantee, a budget and an adjustment rule."""
    rule = quotas.Adjustment(
        name="busy",
        conditions=[{"measure": "MEASURE_NOMINAL", "amount": 400, "kind": "cpu"}],
        target="TARGET_WEIGHT",
        by=1000,
        lasts_ms=10_000,
        cooldown_ms=10_000,
    )
    budget = quotas.Budget(kind="cpu", amount_unit_s=10**9, period="PERIOD_DAY")
    allowance = quotas.Allowance(nominal={"cpu": 1000}, budgets=[budget], adjustments=[rule])
    return quotas.ApplyQuotasRequest(
        nodes=[
            quotas.QuotaNode(name=TENANT, parent="root", limits={"cpu": 200_000}),
            quotas.QuotaNode(name=BUDGETED, parent=TENANT, allowance=allowance),
        ]
    )
