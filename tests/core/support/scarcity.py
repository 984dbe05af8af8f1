"""A random cluster in which a queue waits for nodes, providers and every kind of quota rule."""

from dataclasses import replace
from random import Random  # noqa: TID251 - seeded

from raftalloc.core.model import commands
from raftalloc.core.model.commands import ApplyQuotas, Constraint, SetQueue
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from tests.core.support.commands import allocate, node, provider, reserve, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND

TEAMS = {"a": "department", "b": "department", "c": "department", "d": "root"}
SETTINGS = (
    SetQueue(),
    SetQueue(ageing_ms=MINUTE),
    SetQueue(order=commands.FIFO, ageing_ms=2 * MINUTE),
    SetQueue(order=commands.PRIORITY_WITH_FAIR_TREE, half_life_ms=HOUR),
    SetQueue(backfill=commands.NO_BACKFILL),
    SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0, ageing_ms=MINUTE),
    SetQueue(preemption=commands.LOWER_PRIORITY, order=commands.FAIR_SHARE),
    SetQueue(reclaim=commands.RECLAIM_NOMINAL, min_run_ms=MINUTE),
)
FEATURES = ("api", "database", "gpu", "zone", "gang", "alternative", "reservation", "unplaced")
PRIORITIES = (commands.LOW, commands.MEDIUM, commands.MEDIUM, commands.HIGH)
WAITING = 25


def cores(amount):
    return (("cpu", amount),)


class ScarceCluster:
    """Each seed uses some of `FEATURES`, so that each is sometimes the only shortage."""

    def __init__(self, harness, seed):
        self.harness = harness
        self.rng = rng = Random(seed)
        self.shares = {name: rng.choice([0, 0, 0.15, 0.7]) for name in FEATURES}
        self.durations = rng.choice([[0], [0, 0, 0, 5, 120, 600], [5, 60, 120, 600, 7_200]])
        size = rng.choice([8, 8, 64])
        harness.submit(
            SETTINGS[seed % len(SETTINGS)],
            node("n1", cpu=size, memory=100, attributes=(("zone", "eu"),)),
            node("n2", ("A100", "A100", "T4"), cpu=size, memory=100),
            node("n3", ("T4", "T4"), cpu=size, memory=100, attributes=(("pool", "own"),)),
            provider("llm", api_quota=12),
            provider("db1", db_connections=6),
            provider("db2", db_connections=4, attributes=(("zone", "eu"),)),
            ApplyQuotas((self.quota("department"), *map(self.quota, TEAMS))),
            SetPool("own", dedicated_to=rng.choice([(), ("a",), ("department",)])),
        )

    def quota(self, name):
        size = 6 if name in TEAMS else 12
        bursts = QuotaSpec(burst=1_500, burst_ms=MINUTE, burst_priority=commands.HIGH)
        lends = QuotaSpec(nominal=cores(4), lending=cores(1))
        rules = [
            {},
            {"limits": cores(size)},
            {"limits": vector({"api_quota": size})},
            {"limits": (("gpu:t4", 2_000),)},
            {"limits": cores(size), "allowance": bursts},
            {"limits": cores(size), "allowance": QuotaSpec(soft=True)},
            {"allowance": lends},
            {"allowance": replace(lends, borrowing=cores(2))},
            {"allowance": QuotaSpec(nominal=cores(size // 2), borrowing=cores(2))},
            {"allowance": QuotaSpec(allocations_max=size // 2)},
            {"allowance": QuotaSpec(agent_limits=cores(5), agent_allocations_max=3)},
            {"allowance": QuotaSpec(budgets=(Budget("api_quota", 4_000),))},
            {"allowance": QuotaSpec(workflow_budgets=(Budget("cpu", 700),))},
        ]
        return QuotaNode(name, TEAMS.get(name, "root"), **self.rng.choice(rules))

    def uses(self, feature):
        return self.rng.random() < self.shares[feature]

    def amounts(self):
        if self.uses("database"):
            return {"db_connections": self.rng.choice([1, 2, 4])}
        amounts = {"cpu": self.rng.choice([1, 1, 2, 3, 5]), "memory": self.rng.choice([1, 2])}
        return amounts | ({"api_quota": self.rng.choice([1, 2, 6])} if self.uses("api") else {})

    def request(self):
        rng = self.rng
        fields = self.amounts()
        terms = PlacementSpec()
        if self.uses("gpu"):
            fields["gpu"] = rng.choice([500, 1_000, 2_000])
            fields["gpu_models"] = rng.choice([(), ("A100",), ("T4",)])
        if self.uses("zone"):
            fields["constraints"] = (Constraint("zone", commands.IN, ("eu",)),)
        if self.uses("gang"):
            fields |= {"count": rng.choice([2, 3]), "gang": rng.random() < 0.7}
            terms = PlacementSpec(gang_min=rng.choice([0, 2]) * fields["gang"])
        if self.uses("alternative"):
            terms = replace(terms, alternatives=(Alternative(vector(self.amounts())),))
        elif self.uses("unplaced") and "cpu" in fields:
            terms = replace(terms, unplaced=True)
        team = rng.choice(list(TEAMS))
        return allocate(
            f"{team}-{rng.randrange(3)}",
            agent_type=team,
            workflow_id=rng.choice("vw"),
            priority=rng.choice(PRIORITIES),
            duration_ms=rng.choice(self.durations) * SECOND,
            wait_ms=rng.choice([10 * MINUTE, DAY]),
            requeue=rng.random() < 0.3,
            terms=terms,
            **fields,
        )

    def step(self):
        harness, rng = self.harness, self.rng
        harness.advance(rng.choice([1, SECOND, 20 * SECOND]))
        if self.uses("reservation") and len(harness.state.reservations.by_id) < 3:
            start_ms = harness.now_ms + rng.choice([1, 4, 90]) * MINUTE
            window = {"start_ms": start_ms, "duration_ms": 2 * MINUTE}
            harness.submit(reserve(rng.choice(list(TEAMS)), **window, **self.amounts()))
        if rng.random() < 0.03:
            harness.submit(ApplyQuotas((self.quota(rng.choice(["department", *TEAMS])),)))
        missing = max(1, WAITING - len(harness.state.queue.requests))
        harness.submit(*(self.request() for _ in range(missing)))
        if grants := harness.live_grants():
            harness.release(rng.choice(grants).allocation_id)

    def run(self, steps=60):
        """Return all events."""
        for _ in range(steps):
            self.step()
        return self.harness.log
