"""Callers that use pools and every kind of reservation, and two autoscalers that compete."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core.model.commands import (
    ALL_NODES,
    CRITICAL,
    LOW,
    Allocate,
    ApplyQuotas,
    CancelReservation,
    Drain,
    MergeNode,
    Origin,
    RegisterNode,
    Reserve,
)
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.pools import (
    DRAIN,
    KEEP,
    PREEMPT,
    REMOVED,
    REMOVING,
    AbandonOrder,
    ConfirmRemoval,
    MoveNodes,
    ScalePool,
    SetPool,
    ordered_node_id,
)
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION, QuotaNode
from raftalloc.core.model.records import DONE
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_WORKFLOW_END,
    ON_WORKFLOW_START,
    FireTrigger,
)
from raftalloc.errors import OutcomeUnknown
from tools.simulation.clients.allocations import CPU_PER_NODE, Caller
from tools.simulation.oracles.templates import PERIOD_MS
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command, CommandEnvelope
    from raftalloc.core.model.records import Outcome
    from raftalloc.service.leader.proposer import ProposalResult
    from tools.simulation.world import World

CRON = f"*/{PERIOD_MS // 1000} * * * * *"
"""A field for seconds, which the API rejects, brings many occurrences into one run."""
CAPACITY = (("cpu", CPU_PER_NODE), ("memory", 64 * 1024))
MEMBERS = {"p0": "secure", "p1": "secure", "p2": "shared", "p3": "shared"}
TENANTS = ("audit", "audit-eu", "risk")
TRIGGERS = ("alarm", "deploy")
ELASTIC = SetPool(
    "burst",
    dedicated_to=("batch",),
    capacity=CAPACITY,
    max_nodes=4,
    cooldown_ms=800,
    startup_ms=3_000,
)
SETUP = (
    ApplyQuotas(
        (
            *(QuotaNode(name, "root", ()) for name in ("audit", "risk", "batch")),
            QuotaNode("audit-eu", "audit", ()),
        )
    ),
    SetPool("secure", dedicated_to=("audit",)),
    SetPool("shared"),
    ELASTIC,
    *(
        RegisterNode(node_id, False, CAPACITY, attributes=(("pool", pool),), static=True)
        for node_id, pool in MEMBERS.items()
    ),
)
_STANDBY = Reserve("setup", "audit", "nightly", LOW, (("cpu", 1_000),), 0, 1_500)
TEMPLATES = (
    replace(_STANDBY, cron=CRON, timezone="UTC"),
    *(replace(_STANDBY, trigger=name, wait_ms=60_000) for name in TRIGGERS),
)
"""These exist from the start, so that even a short run books an occurrence and fires a trigger."""


async def run_pool_clients(world: World) -> None:
    """Create the pools, then run the callers until cancelled."""
    admin = Caller(world, RandomSource(world.seed, "pools"), "pools", 1.0)
    for prefix, commands in (("p", SETUP), ("t", TEMPLATES)):
        await asyncio.gather(
            *(
                admin.submit(command, Origin(key=f"{prefix}{number:031d}"))
                for number, command in enumerate(commands)
            )
        )
    async with asyncio.TaskGroup() as tasks:
        for number in range(2):
            for kind, think_seconds in ((Planner, 0.3), (Autoscaler, 0.6)):
                name = f"{kind.__name__.lower()}{number}"
                tasks.create_task(kind(world, name, think_seconds).run())


class PoolCaller(Caller):
    def __init__(self, world: World, name: str, think_seconds: float) -> None:
        super().__init__(world, RandomSource(world.seed, name), name, think_seconds)

    async def _attempt(self, envelope: CommandEnvelope) -> ProposalResult:
        """Lose the response if the replica dies while sending it."""
        result = await super()._attempt(envelope)
        await self._world.sleep(0.001)
        if self._target not in self._world.processes:
            raise OutcomeUnknown("the connection broke")
        return result


class Planner(PoolCaller):
    """Makes, triggers and draws from reservations, books maintenance, and changes the pools."""

    def __init__(self, world: World, name: str, think_seconds: float) -> None:
        super().__init__(world, name, think_seconds)
        self._booked: list[tuple[int, Reserve]] = []

    async def submit(self, command: Command, origin: Origin) -> Outcome:
        if isinstance(command, FireTrigger):
            self._world.edges.trigger_sent()
        outcome = await super().submit(command, origin)
        if isinstance(command, Reserve) and outcome.status == DONE:
            self._booked.append((outcome.subject, command))
        return outcome

    def _next_command(self) -> Command:
        rng = self._rng
        roll = rng.random()
        if len(self._booked) > 4:
            return CancelReservation(self._booked.pop(0)[0])
        if roll < 0.3 and self._now_ms:
            return self._reserve()
        if roll < 0.48:
            return FireTrigger(rng.choice(TRIGGERS))
        if roll < 0.54:
            pool, running = rng.choice(("secure", "shared")), rng.choice((KEEP, DRAIN, PREEMPT))
            return MoveNodes((rng.choice(("p1", "p2")),), pool, running, rng.choice((0, 1_000)))
        if roll < 0.57:
            tenants = rng.choice((("audit",), ("audit-eu",), ("audit", "risk")))
            return SetPool("secure", ANY_VERSION, dedicated_to=tenants)
        if roll < 0.59 and self._now_ms:
            start_ms = self._now_ms + rng.randrange(300, 3_000)
            return Drain(rng.choice(tuple(MEMBERS)), 0, rng.happens(0.7), start_ms, 1_000)
        if roll < 0.67:
            return self._reserve_named()
        return self._allocate()

    def _reserve_named(self) -> Reserve:
        """Book this caller's named reservation, or change its size and end."""
        rng = self._rng
        return Reserve(
            self._name,
            "risk",
            "plan",
            CRITICAL,
            (("cpu", rng.choice((1_000, 2_000))),),
            start_ms=0,
            duration_ms=rng.randrange(2_000, 9_000),
            pool="shared",
            shared_with=("risk",),
            name=self._name,
        )

    def _tenant_and_pool(self) -> tuple[str, str]:
        rng = self._rng
        if rng.happens(0.3):
            return "batch", rng.choice((ELASTIC.name, ELASTIC.name, ""))
        return rng.choice(TENANTS), rng.choice(("secure", "secure", "shared", ""))

    def _reserve(self) -> Reserve:
        rng, (tenant, pool) = self._rng, self._tenant_and_pool()
        base = Reserve(
            self._name,
            tenant,
            "plan",
            rng.randrange(LOW, CRITICAL + 1),
            self._demand(),
            start_ms=0,
            duration_ms=rng.randrange(500, 3_000),
            pool=pool,
            nodes=rng.choice((1, 1, 1, 2)),
            shared_with=(tenant,) if rng.happens(0.3) else (),
            idle_ms=rng.choice((0, 0, 700)),
        )
        start_ms, wait_ms = self._now_ms + rng.randrange(300, 4_000), rng.choice((2_000, 9_000))
        named = replace(base, trigger=rng.choice(TRIGGERS), wait_ms=wait_ms)
        on_workflow = rng.choice((ON_WORKFLOW_START, ON_WORKFLOW_END))
        return rng.choice(
            (
                replace(base, start_ms=start_ms),
                replace(base, start_ms=start_ms, demand=(), nodes=rng.choice((1, ALL_NODES))),
                replace(base, earliest=True),
                replace(base, duration_ms=0, shared_with=(tenant,)),
                replace(base, cron=CRON, timezone="UTC"),
                replace(named, trigger=self._workflow(), trigger_on=on_workflow),
                *[named] * 3,
            )
        )

    def _workflow(self) -> str:
        return f"job{self._rng.randrange(3)}"

    def _allocate(self) -> Allocate:
        rng, (tenant, pool) = self._rng, self._tenant_and_pool()
        request = Allocate(
            self._name,
            tenant,
            self._workflow(),
            rng.randrange(LOW, CRITICAL + 1),
            self._demand(),
            count=rng.choice((1, 1, 3)),
            duration_ms=rng.choice((500, 1_500)),
            wait_ms=rng.choice((0, 4_000, 4_000)),
            terms=PlacementSpec(pool=pool),
        )
        if self._booked and rng.happens(0.3):
            reservation_id, booking = rng.choice(self._booked)
            return replace(
                request,
                agent_type=booking.agent_type,
                workflow_id=booking.workflow_id,
                demand=(("cpu", 500),),
                reservation_id=reservation_id,
                terms=PlacementSpec(),
            )
        return request


class Autoscaler(PoolCaller):
    """Orders nodes and removes retired ones. Of its orders, some fail and some never arrive."""

    def __init__(self, world: World, name: str, think_seconds: float) -> None:
        super().__init__(world, name, think_seconds)
        self._ordered: list[str] = []

    async def submit(self, command: Command, origin: Origin) -> Outcome:
        outcome = await super().submit(command, origin)
        if isinstance(command, ScalePool) and outcome.status == DONE:
            ids = range(outcome.subject, outcome.subject + outcome.count)
            node_ids = [ordered_node_id(command.name, each) for each in ids]
            self._world.on_orders_returned(self._name, node_ids)
            if node_ids and outcome.replayed:
                self._world.count("order-retried")
            self._ordered += [each for each in node_ids if self._rng.happens(0.9)]
        return outcome

    def _next_command(self) -> Command:
        if self._ordered and self._rng.happens(0.7):
            node_id = self._ordered.pop(0)
            if self._rng.happens(0.1):
                return AbandonOrder(node_id)
            if self._world.pools.orders.stages.get(node_id) != REMOVED:
                report = node_layers.to_pairs(node_layers.flatten((), capacity=CAPACITY))
                return MergeNode(
                    node_id, False, node_layers.AGENT, ((node_layers.STATIC, "true"),), report
                )
        stages = self._world.pools.orders.stages
        retired = [node_id for node_id, stage in stages.items() if stage == REMOVING]
        if retired and self._rng.happens(0.7):
            return ConfirmRemoval(self._rng.choice(retired))
        return ScalePool(ELASTIC.name)
