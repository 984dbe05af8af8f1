"""Random commands for a harness, limited to the features that the oracle models.

The fleet is small and has few names and amounts, so features interact often. Every command would pass
the server's validation, but may come at the wrong time or from the wrong caller.
"""

from dataclasses import replace
from typing import Any

from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    Command,
    CommandEnvelope,
    Constraint,
    DelegateBudget,
    MeasureNode,
    Origin,
    ReturnBudget,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.periods import DAY, MONTH, WEEK
from raftalloc.core.model.quotas.quota_spec import (
    NO_COUNT_LIMIT,
    PREEMPT,
    REFUSE,
    Budget,
    QuotaNode,
    QuotaSpec,
)
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.quota import adjustment
from tests.core.oracle.reference import World
from tests.core.support.commands import vector
from tests.core.support.harness import Harness
from tools.support.choices import RandomSource

START_MS = 1_000_000
NODES = ("n0", "n1", "n2", "n3")
PROVIDERS = ("p0", "p1")
TYPES = ("t0", "t1", "t2")
QUOTAS = (*TYPES, "team", "org", "default", "root")
AGENTS = ("a_0", "a_1")
ONE_IN_TWO, ONE_IN_FOUR, ONE_IN_EIGHT = (True, False), (True, *[False] * 3), (True, *[False] * 7)

# Some amounts differ by one, to expose off-by-one comparisons.
CPU = (500, 1000, 1000, 1001, 2000, 2001, 3000, 4000)
MEMORY = (512, 1024, 1025, 2048)
GPU = (100, 250, 500, 501, 700, 1000, 1000, 2000, 3000)
CALLS = (100, 500, 501, 1000)
LIMITS = (0, 1000, 2000, 3000, 4000, 4000, 8000, 8000, 16_000)
STEPS = (0, 0, 1, 100, 500, 1000, 3000, 10_000)
MODELS = ("A100", "T4")
WAITS = (0, 0, 1000, 20_000, 60_000, 600_000)


class Walk:
    """Builds a random log. Commands collect in `batch` until `flush`. The arguments are those of
    `Harness`.
    """

    def __init__(self, *setup: Command, **options: Any) -> None:
        self.harness = Harness(*setup, **options)
        self.now_ms = START_MS
        self.batch: list[CommandEnvelope] = []
        self.retryable: list[CommandEnvelope] = []
        self.sequences: dict[int, int] = {}

    @property
    def world(self) -> World:
        return self.harness.world

    def submit(self, rng: RandomSource, command: Command, origin: Origin | None = None) -> None:
        """Add a command to the batch, and usually flush it."""
        self._put(command, origin or self.origin(rng))
        if not rng.choice(ONE_IN_FOUR):
            self.flush(follower_folds=rng.choice(ONE_IN_TWO))

    def flush(self, *, follower_folds: bool = False) -> None:
        batch, self.batch = self.batch, []
        if self.harness.replicas:
            self.harness.replicas.follower_folds = follower_folds
        self.harness.apply(self.now_ms, batch)

    def origin(self, rng: RandomSource) -> Origin:
        """Return a random origin, sometimes with a session or an idempotency key."""
        principal = "other" if rng.choice(ONE_IN_EIGHT) else "local"
        idempotency = rng.choice(("", "", "", "session", "key"))
        if idempotency == "session" and self.world.sessions:
            session = rng.choice(sorted(self.world.sessions))
            self.sequences[session] = self.sequences.get(session, 0) + 1
            sequence = self.sequences[session]
            acknowledged = max(0, sequence - 3) if session % 2 else 0
            return Origin(
                self.world.sessions[session], session, sequence, acknowledged=acknowledged
            )
        if idempotency == "key":
            return Origin(principal, key=f"key{len(self.retryable)}")
        return Origin(principal)

    def setup(self, rng: RandomSource) -> None:
        """Register the initial fleet."""
        for node_id in NODES[:3]:
            self.batch.append(CommandEnvelope(self._node(rng, node_id)))
        capacity = vector({"api_quota": 3000, "api_quota__openai": 1000, "db_connections": 1000})
        self.batch.append(
            CommandEnvelope(commands.RegisterNode("p0", provider=True, capacity=capacity))
        )
        self.flush()

    def allocate(self, rng: RandomSource) -> None:
        self.submit(rng, self.allocate_command(rng))

    def burst(self, rng: RandomSource) -> None:
        """Submit several requests, most with a long wait time."""
        for _ in range(rng.choice((2, 3, 5))):
            command = self.allocate_command(
                rng, wait_ms=rng.choice((0, 600_000, 600_000)), duration_ms=0, constraints=()
            )
            self.batch.append(CommandEnvelope(command))
        self.flush()

    def simple_batch(self, rng: RandomSource) -> None:
        """Submit many requests and releases that are eligible for the fast path."""
        live = sorted(self.world.live)
        for _ in range(rng.choice((3, 9, 20))):
            origin = self.origin(rng)
            if rng.choice(ONE_IN_TWO) and live:
                grant = self.world.live[rng.choice(live)].grant
                token = grant.token + (1 if rng.choice(ONE_IN_EIGHT) else 0)
                release = commands.Release(grant.allocation_id, token, grant.agent_id)
                self._put(release, origin)
                continue
            demand = tuple(part for part in self._demand(rng) if part[0] != "gpu")
            command = self.allocate_command(
                rng, demand=demand or vector({"cpu": 1}), gpu_models=(), constraints=(), count=1,
                gang=False, policy=commands.BEST_FIT, protected=False, requeue=rng.choice(ONE_IN_EIGHT),
                wait_ms=0,
            )  # fmt: skip
            self._put(command, origin)
        self.flush()

    def _put(self, command: Command, origin: Origin) -> None:
        self.batch.append(CommandEnvelope(command, origin))
        if origin.session or origin.key:
            self.retryable.append(self.batch[-1])

    def duplicate_pending(self, rng: RandomSource) -> None:
        """Add a request to the bucket of a pending one."""
        if not self.world.waiting:
            return self.burst(rng)
        queued = self.world.waiting[rng.choice(sorted(self.world.waiting))].queued
        names = commands.Allocate.__dataclass_fields__
        same = {name: getattr(queued, name) for name in names if hasattr(queued, name)}
        same["wait_ms"] = rng.choice(WAITS)
        same["duration_ms"] = rng.choice((queued.duration_ms, 0, 100, 1000, 5000))
        return self.submit(rng, commands.Allocate(**same))

    def allocate_command(self, rng: RandomSource, **fixed: Any) -> commands.Allocate:
        demand = fixed.pop("demand", None) or self._demand(rng)
        has_gpu = any(kind == "gpu" for kind, _ in demand)
        models = ((), (), ("A100",), ("T4", "A100"), ("H100",))
        settings = {
            "workflow_id": rng.choice(("", "w")),
            "priority": rng.choice(commands.PRIORITIES),
            "gpu_models": rng.choice(models) if has_gpu else (),
            "constraints": self._constraints(rng),
            "count": rng.choice((1, 1, 1, 2, 3)),
            "gang": rng.choice(ONE_IN_TWO),
            "duration_ms": rng.choice((0, 0, 500, 1000, 3000, 10_000, 50_000)),
            "lease_ttl_ms": rng.choice((0, 0, 100, 1000, 5000)),
            "wait_ms": rng.choice(WAITS),
            "policy": rng.choice(commands.POLICIES),
            "protected": rng.choice(ONE_IN_EIGHT),
            "requeue": rng.choice(ONE_IN_TWO),
        }
        agent, agent_type = rng.choice(AGENTS), rng.choice(TYPES)
        return commands.Allocate(agent, agent_type, demand=demand, **{**settings, **fixed})

    def _demand(self, rng: RandomSource) -> Vector:
        amounts: dict[str, int] = {}
        shape = rng.choice(("cpu", "cpu", "gpu", "mixed", "calls", "all"))
        if shape in ("cpu", "mixed", "all"):
            amounts["cpu"] = rng.choice(CPU)
        if shape in ("mixed", "all"):
            amounts["memory"] = rng.choice(MEMORY)
        if shape in ("gpu", "all"):
            amounts["gpu"] = rng.choice(GPU)
        if shape in ("calls", "all"):
            amounts[rng.choice(("api_quota", "api_quota", "api_quota__openai"))] = rng.choice(CALLS)
        if shape == "all":
            amounts[rng.choice(("disk__nvme", "db_connections"))] = rng.choice(CALLS)
        return vector(amounts)

    def _constraints(self, rng: RandomSource) -> tuple[Constraint, ...]:
        if not rng.choice(ONE_IN_EIGHT):
            return ()
        return rng.choice(
            (
                (Constraint("zone", commands.IN, ("east",)),),
                (Constraint("zone", commands.NOT_IN, ("east", "north")),),
                (Constraint("spot", commands.EXISTS),),
                (Constraint("rank", commands.GT, ("1",)), Constraint("zone", commands.EXISTS)),
                (Constraint("rank", commands.LT, ("-1",)),),
            )
        )

    def change_allocation(self, rng: RandomSource) -> None:
        """Release, renew, resize, migrate or cancel, sometimes with wrong credentials."""
        action = rng.choice(("release", "release", "renew", "renew", "resize", "migrate", "cancel"))
        if action == "cancel" or not self.world.live:
            return self._cancel(rng)
        grant = self.world.live[rng.choice(sorted(self.world.live))].grant
        target_id, token, agent, principal = (
            grant.allocation_id, grant.token, grant.agent_id, grant.principal
        )  # fmt: skip
        if rng.choice(ONE_IN_EIGHT):
            wrong = rng.choice(("token", "agent", "principal", "ended", "none"))
            token += wrong == "token"
            agent = "other_agent" if wrong == "agent" else agent
            principal = "other_principal" if wrong == "principal" else principal
            target_id = 99_999 if wrong == "none" else target_id
            if wrong == "ended" and self.world.ended:
                target_id = rng.choice(sorted(self.world.ended))
        origin = Origin(principal) if principal != "local" else None
        if action == "release":
            return self.submit(rng, commands.Release(target_id, token, agent), origin)
        if action == "migrate":
            to = rng.choice(("", "", *sorted(self.world.rows), "nowhere"))
            return self.submit(
                rng, commands.Migrate(target_id, to, rng.choice((0, 500, 5000))), origin
            )
        if action == "resize":
            demand = self._resized_demand(rng, grant.demand)
            return self.submit(rng, commands.Resize(target_id, token, agent, demand), origin)
        extension = rng.choice((0, 0, 500, 5000, 100_000))
        return self.submit(rng, commands.Renew(target_id, token, agent, extension), origin)

    def _resized_demand(self, rng: RandomSource, demand: Vector) -> Vector:
        if rng.choice(ONE_IN_EIGHT):
            return self._demand(rng)
        amounts = dict(demand)
        kind = rng.choice(sorted(amounts))
        amounts[kind] = rng.choice({"cpu": CPU, "memory": MEMORY, "gpu": GPU}.get(kind, CALLS))
        return tuple(sorted(amounts.items()))

    def _cancel(self, rng: RandomSource) -> None:
        waiting = self.world.waiting
        known = sorted(waiting) or [1]
        target_id = rng.choice(known)
        agent = waiting[target_id].queued.agent_id if target_id in waiting else "a_0"
        principal = waiting[target_id].queued.principal if target_id in waiting else "local"
        if rng.choice(ONE_IN_EIGHT):
            target_id += rng.choice((1, 1000))
        self.submit(rng, commands.Cancel(target_id, agent), Origin(principal))

    def reserve(self, rng: RandomSource, lead_ms: int = 0) -> None:
        demand = self._demand(rng)
        command = commands.Reserve(
            agent_id=rng.choice(AGENTS),
            agent_type=rng.choice(TYPES),
            workflow_id="w",
            priority=commands.HIGH,
            demand=demand,
            start_ms=self.now_ms + lead_ms + rng.choice((-1, 0, 0, 500, 1000, 2000, 5000, 20_000)),
            duration_ms=rng.choice((1, 4000, 20_000, 60_000)),
            gpu_models=rng.choice(((), ("A100",))) if dict(demand).get("gpu") else (),
            constraints=self._constraints(rng),
        )
        self.submit(rng, command)

    def draw(self, rng: RandomSource) -> None:
        """Draw from a reservation, which may not be open yet, or rarely cancel it."""
        reservations = self.world.reservations
        if not reservations:
            return self.reserve(rng)
        still_open = [
            target_id for target_id, reservation in reservations.items() if reservation.open
        ]
        target_id = rng.choice(
            still_open if still_open and not rng.choice(ONE_IN_FOUR) else [*reservations]
        )
        made = reservations[target_id].made
        if rng.choice(ONE_IN_EIGHT):
            return self.submit(rng, commands.CancelReservation(target_id), Origin(made.principal))
        demand = rng.choice((made.demand, made.demand[:1]))
        if rng.choice(ONE_IN_TWO):
            demand = tuple((k, max(a // 2, 1)) if k != "gpu" else (k, a) for k, a in demand)
        command = self.allocate_command(rng, demand=demand, reservation_id=target_id, gpu_models=())
        principal = "other_principal" if rng.choice(ONE_IN_EIGHT) else made.principal
        return self.submit(rng, command, Origin(principal))

    def change_fleet(self, rng: RandomSource) -> None:
        node_id = rng.choice((*NODES, *NODES, *PROVIDERS))
        provider = node_id in PROVIDERS
        deadline_ms = self.now_ms + rng.choice((-5, 500, 3000)) if rng.choice(ONE_IN_TWO) else 0
        register = self._provider(rng, node_id) if provider else self._node(rng, node_id)
        choices: tuple[Command, ...] = (
            register,
            register,
            register,
            commands.Cordon(node_id),
            commands.Uncordon(node_id),
            commands.Uncordon(node_id),
            commands.MarkLost(node_id),
            commands.MarkReturned(node_id),
            commands.Drain(node_id, deadline_ms, moves=rng.choice((False, True))),
            commands.RemoveNode(node_id),
            commands.RemoveNode(node_id, force=True),
        )
        self.submit(rng, rng.choice(choices))

    def report_load(self, rng: RandomSource) -> None:
        node_id = rng.choice((*NODES, *NODES, *NODES, *PROVIDERS))
        shares = {kind: rng.choice((0, 1, 300, 500, 999, 1000)) for kind in ("cpu", "memory")}
        if rng.choice(ONE_IN_FOUR):
            shares = {rng.choice(("gpu", "disk__nvme", "cpu")): rng.choice((0, 700))}
        shares = {} if rng.choice(ONE_IN_EIGHT) else shares
        self.submit(rng, MeasureNode(node_id, vector(shares), rng.choice((0, 400, 3000, 60_000))))

    def _node(self, rng: RandomSource, node_id: str) -> commands.RegisterNode:
        """Return a random node. Twelve devices make the fleet's device table grow."""
        devices = tuple(rng.choice(MODELS) for _ in range(rng.choice((0, 1, 2, 3, 4, 12))))
        amounts = {
            "cpu": rng.choice((2000, 4000, 8000, 8000)),
            "memory": rng.choice((2048, 4096)),
        }
        if rng.choice(ONE_IN_FOUR):
            amounts["disk__nvme"] = rng.choice((1024, 2048))
        if devices:
            amounts["gpu"] = 1000 * len(devices)
        attributes = {"zone": rng.choice(("east", "west"))}
        if rng.choice(ONE_IN_TWO):
            attributes["rank"] = rng.choice(("0", "2", "many", "-7"))
        if rng.choice(ONE_IN_FOUR):
            attributes["spot"] = "yes"
        return commands.RegisterNode(
            node_id,
            provider=False,
            capacity=vector(amounts),
            devices=devices,
            attributes=tuple(sorted(attributes.items())),
            static=rng.choice(ONE_IN_TWO),
        )

    def _provider(self, rng: RandomSource, node_id: str) -> commands.RegisterNode:
        amounts = {"api_quota": rng.choice((500, 1000, 3000))}
        if rng.choice(ONE_IN_TWO):
            amounts[rng.choice(("api_quota__openai", "db_connections"))] = rng.choice((500, 2000))
        return commands.RegisterNode(node_id, provider=True, capacity=vector(amounts))

    def change_quota(self, rng: RandomSource) -> None:
        name = rng.choice(QUOTAS)
        if rng.choice(ONE_IN_FOUR):
            return self.submit(rng, commands.DeleteQuota(name))
        limits = {"cpu": rng.choice(LIMITS)} if rng.choice((True, True, False)) else {}
        if rng.choice(ONE_IN_FOUR):
            limits[rng.choice(("gpu", "api_quota", "memory", "cache__l2"))] = rng.choice(LIMITS)
        parent = rng.choice(("", "", *QUOTAS))
        weight = rng.choice((0, 0, 500, 1000, 3000))
        return self.submit(rng, commands.SetQuota(name, parent, vector(limits), weight))

    def set_limit(self, rng: RandomSource) -> None:
        limits = vector({rng.choice(("cpu", "memory", "api_quota")): rng.choice(LIMITS)})
        self.submit(rng, commands.SetQuota(rng.choice(QUOTAS), "", limits))

    def apply_quota_specs(self, rng: RandomSource) -> None:
        names = dict.fromkeys(rng.choice((*QUOTAS, "root", "default")) for _ in range(2))
        definitions = [self._quota_node(rng, name) for name in names]
        deleted = ((rng.choice(QUOTAS), -1),) if rng.choice(ONE_IN_EIGHT) else ()
        initial = rng.choice(ONE_IN_EIGHT)
        return self.submit(rng, commands.ApplyQuotas(tuple(definitions), deleted, initial))

    def _quota_node(self, rng: RandomSource, name: str) -> QuotaNode:
        kind = rng.choice(("cpu", "cpu", "cpu", "api_quota", "gpu"))
        some = (None, None, None, *LIMITS, 0)
        given = [rng.choice(some) for _ in range(5)]
        vectors = [vector({} if each is None else {kind: each}) for each in given]
        limits, nominal, borrowing, lending, agents = vectors
        most, each = (
            rng.choice((NO_COUNT_LIMIT, NO_COUNT_LIMIT, NO_COUNT_LIMIT, 0, 2, 5)) for _ in range(2)
        )
        agents = agents if rng.choice(ONE_IN_FOUR) else ()
        soft = rng.choice(ONE_IN_FOUR)
        budgets = (self._budget(rng, kind),) if rng.choice(ONE_IN_FOUR) else ()
        spec = QuotaSpec(nominal, borrowing, lending, agents, most, each, soft, budgets=budgets)
        parent = "" if name == "root" else rng.choice(("", *QUOTAS))
        weight = rng.choice((-1, -1, 0, 500, 3000))
        version = 0 if rng.choice(ONE_IN_EIGHT) else -1
        return QuotaNode(name, parent, limits, weight, spec, version)

    def set_budgets(self, rng: RandomSource) -> None:
        """Set budgets on a quota without limits, so that they get spent."""
        kinds = dict.fromkeys(rng.choice(("cpu", "cpu", "gpu", "api_quota")) for _ in range(2))
        budgets = tuple(self._budget(rng, kind) for kind in kinds)
        name, most = (
            rng.choice(QUOTAS),
            rng.choice((NO_COUNT_LIMIT, NO_COUNT_LIMIT, NO_COUNT_LIMIT, 1)),
        )
        parent = "" if name == "root" else rng.choice(("", "", *QUOTAS))
        spec = QuotaSpec(agent_allocations_max=most, budgets=budgets)
        self.submit(rng, commands.ApplyQuotas((QuotaNode(name, parent, allowance=spec),)))

    def delegate(self, rng: RandomSource) -> None:
        """Create a delegation, spend from one or return one."""
        active = [one.made for one in self.world.delegations.values() if not one.closed][-3:]
        tokens = [made.digest for made in active]
        action = rng.choice(("delegate", "delegate", "spend", "spend", "spend", "end"))
        if action == "end" and tokens:
            return self.submit(rng, ReturnBudget(rng.choice(sorted(self.world.delegations))))
        if action == "delegate" or not tokens:
            amounts = vector(
                {rng.choice(("cpu", "cpu", "api_quota")): rng.choice((1, 500, 5000, 40_000))}
            )
            parent = rng.choice(("", "", *tokens))
            token, ttl_ms = (
                f"token{len(self.world.delegations)}",
                rng.choice((500, 20_000, 90_000_000)),
            )
            owner = rng.choice(AGENTS), rng.choice(TYPES)
            return self.submit(rng, DelegateBudget(token, *owner, amounts, ttl_ms, parent))
        made, duration_ms = rng.choice(active), rng.choice((500, 1000, 3000, 10_000))
        terms = PlacementSpec(budget="unknown" if rng.choice(ONE_IN_EIGHT) else made.digest)
        command = self.allocate_command(rng, terms=terms, duration_ms=duration_ms)
        if made.quota in TYPES and not rng.choice(ONE_IN_EIGHT):
            command = replace(command, agent_type=made.quota)
        return self.submit(rng, command)

    def _budget(self, rng: RandomSource, kind: str) -> Budget:
        return Budget(
            kind,
            rng.choice((1, 500, 5000, 50_000, 500_000, 100_000_000)),
            rng.choice((DAY, DAY, WEEK, MONTH)),
            at_zero=rng.choice((REFUSE, PREEMPT)),
            warnings=rng.choice(((), (500,), (800, 950))),
        )

    def configure_queue(self, rng: RandomSource) -> None:
        unchanged = commands.UNCHANGED
        command = commands.SetQueue(
            initial=rng.choice(ONE_IN_FOUR),
            order=rng.choice((unchanged, *commands.ORDERS)),
            ageing_ms=rng.choice((unchanged, 0, 300, 2000, 30_000)),
            backfill=rng.choice((unchanged, *commands.BACKFILLS)),
            depth=rng.choice((unchanged, 1, 2, 16)),
            preemption=rng.choice(
                (unchanged, commands.NO_PREEMPTION, *[commands.LOWER_PRIORITY] * 2)
            ),
            grace_ms=rng.choice((unchanged, 0, 100, 3000)),
            min_run_ms=rng.choice((unchanged, 0, 0, 500)),
            per_hour=rng.choice((unchanged, 0, 2)),
            half_life_ms=rng.choice((unchanged, unchanged, 0, 100, 600_000)),
            reset=rng.choice((unchanged, unchanged, unchanged, 1)),
            past_weight=rng.choice((unchanged, unchanged, 0, 1500)),
            reclaim=rng.choice(
                (
                    unchanged,
                    commands.NO_RECLAIM,
                    commands.RECLAIM_NOMINAL,
                    *[commands.RECLAIM_FAIR] * 2,
                )
            ),
        )
        self.submit(rng, command)

    def retry(self, rng: RandomSource) -> None:
        """Retry a recent command, or reuse its idempotency key for another."""
        if len(self.world.sessions) < 2:
            return self.submit(rng, commands.OpenSession())
        if not self.retryable:
            current = self.harness.state.rules_version
            return self.submit(rng, commands.SwitchRules(rng.choice((0, current, current))))
        previous = rng.choice(self.retryable[-6:])
        command = commands.Tick() if rng.choice(ONE_IN_EIGHT) else previous.command
        return self.submit(rng, command, previous.origin)

    def failover(self, rng: RandomSource) -> None:
        """Elect a new leader after an outage, or restart the follower from a snapshot."""
        if rng.choice(ONE_IN_TWO):
            if self.harness.replicas:
                self.harness.replicas.restore_follower()
            return None
        gap_ms = rng.choice((0, 300, 5000))
        self.now_ms += gap_ms
        self.batch.insert(0, CommandEnvelope(commands.TakeLead("r2", gap_ms)))
        return self.flush()

    def advance(self, rng: RandomSource) -> None:
        self.now_ms += rng.choice(STEPS)
        self.submit(rng, commands.Tick(), Origin())

    def advance_to_deadline(self, rng: RandomSource) -> None:
        """Jump to one of the next deadlines, or sometimes far beyond them."""
        world = self.world
        times = [live.deadline_ms for live in world.live.values()]
        times += [w.queued.deadline_ms for w in world.waiting.values()]
        times += [w.made.end_ms if w.open else w.made.start_ms for w in world.reservations.values()]
        times += [report.event.until_ms for report in world.reports.values()]
        times += [tried.retry_ms for tried in world.drains.values()]
        budgets = self.harness.state.budgets.deadlines.first()
        times += [budgets[0]] if budgets else []
        times.append(adjustment.next_due_ms(self.harness.state))
        ahead = sorted({t for t in times if t > self.now_ms})
        if rng.choice(ONE_IN_EIGHT):
            self.now_ms += rng.choice((60_000, 640_000, 90_000_000))
        elif ahead:
            self.now_ms = rng.choice(ahead[:3])
        self.submit(rng, commands.Tick(), Origin())

    ACTIONS = (
        *[allocate] * 4, *[burst] * 3, *[simple_batch] * 2, *[duplicate_pending] * 2,
        *[change_allocation] * 4, *[reserve] * 2, *[draw] * 3, *[change_fleet] * 3, report_load,
        *[change_quota] * 2, configure_queue, apply_quota_specs, delegate, retry, failover,
        *[advance] * 3, advance_to_deadline,
    )  # fmt: skip

    def step(self, rng: RandomSource) -> None:
        getattr(self, rng.choice(self.ACTIONS).__name__)(rng)  # Subclasses may override actions.
