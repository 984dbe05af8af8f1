"""Limiters that race for one workflow's budget after another."""

import itertools
from typing import TYPE_CHECKING

from raftalloc.api.v1.throttle_pb2 import ThrottleCaller
from raftalloc.client.throttle.waiters import Source, Waiter
from raftalloc.core.model.accounting.costs import SetPrices, TokenPrice
from raftalloc.core.model.commands import ApplyQuotas, Origin
from raftalloc.core.model.quotas.periods import COST, LIFETIME
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.throttling.throttle import LimitSpec, Rate, SetRateLimit
from raftalloc.errors import Rejected
from tools.simulation.clients.allocations import Caller
from tools.simulation.clients.rate_limits import RateClient
from tools.simulation.oracles.budgets import BUDGET, CALL_MAX, BudgetOracle
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from tools.simulation.world import World

NAME = "metered"
CLIENTS = 3
_SPEC = QuotaSpec(workflow_budgets=(Budget(COST, BUDGET * 10**9, LIFETIME),))
SETUP = (
    SetRateLimit(NAME, "", LimitSpec((Rate("requests", 1_000, 1_000, 1_000),), 40, CLIENTS)),
    SetPrices((), (TokenPrice(NAME, "tokens", 10**18),), ""),
    ApplyQuotas((QuotaNode(NAME, "root", allowance=_SPEC),)),
)


async def run_budget_races(world: World) -> None:
    """Run until cancelled."""
    rng = RandomSource(world.seed, "budgets")
    caller = Caller(world, rng, "budgets", 1.0)
    for number, command in enumerate(SETUP):
        await caller.submit(command, Origin(key=f"budget{number:026}"))
    for race in itertools.count():
        oracle = BudgetOracle(world.cluster_ms)
        clients = [BudgetClient(world, f"race_{race}", n, oracle) for n in range(CLIENTS)]
        while any(each.is_alive for each in clients) and not any(
            each.is_refused for each in clients
        ):
            for client in clients:
                for _ in range(rng.randint(4, 16) * client.is_alive):
                    client.call(rng.randint(CALL_MAX // 2, CALL_MAX), 1.0)
            await world.sleep(rng.uniform(0.1, 0.5))


class BudgetClient(RateClient):
    crash_chance = 0.02

    def __init__(self, world: World, workflow: str, number: int, oracle: BudgetOracle) -> None:
        caller = ThrottleCaller(name=NAME, agent_type=NAME, workflow_id=workflow)
        super().__init__(world, f"{workflow}_{number}", caller)
        self._oracle, self.is_refused = oracle, False

    def _resolved(self, waiter: Waiter) -> None:
        result, cost = waiter.result, waiter.cost
        if isinstance(result, Source):
            self._world.on_budget_call("budget-admitted", self._oracle.on_admitted, cost[1])
            self._after(
                self._rng.uniform(0.0, 0.2),
                lambda: self._state.settle(result, cost, cost, self._now),
            )
        elif isinstance(result, Rejected) and result.code == "BUDGET_EXCEEDED":
            self.is_refused = True
            self._world.on_budget_call("budget-refused", self._oracle.on_refused, cost[1])
