"""Run one seed's steps, and check the budgets after each."""

import asyncio
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from raftalloc.api.v1 import analytics_pb2
from tools.money.rpcs import list_steps
from tools.money.scenario import FIRST_QUOTAS, LATE_QUOTAS, Scenario
from tools.money.steps import calls, fleet, periods, prices, quotas, reservations, work

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Sequence

    from tools.money.rpcs import Step

STEP_COUNT = 60
OTHER_STEPS = {
    periods.pass_time: 36,
    periods.restart: 3,
    periods.close_month: 2,
    periods.miss_a_price_and_an_end: 2,
    periods.check_reports: 2,
    prices.price_something_else: 3,
    quotas.add_budget_with_paused_rollups: 2,
    reservations.compete_for_a_later_period: 4,
    reservations.move_quota_with_a_window: 4,
    work.draw: 14,
}
"""The weights of the steps that stand for no RPC of their own."""


def run_seed(
    seed: int, trace: Callable[[str], None] = lambda _line: None, steps: Sequence[Step] = ()
) -> Counter[str]:
    """Run some steps, or else random ones, and return how often each thing happened. Raises `Mismatch`."""
    with TemporaryDirectory(prefix="raftalloc-money-") as directory:
        scenario = Scenario(seed, directory, trace)
        asyncio.run(_run(scenario, steps))
    return scenario.counts


async def _run(scenario: Scenario, steps: Sequence[Step]) -> None:
    rng, checks = scenario.rng, scenario.checks
    choices, weights = zip(*list_steps(), *OTHER_STEPS.items(), strict=True)
    await scenario.replica.open()
    try:
        await _set_up(scenario)
        for step in steps or rng.choices(choices, weights, k=STEP_COUNT):
            await step(scenario)
            await checks.budgets()
        await checks.usage_report(1, 0)
        await checks.cost_report(1, 0, rng.choice(LATE_QUOTAS))
    finally:
        scenario.replica.rollups_running.set()
        await scenario.replica.close()


async def _set_up(scenario: Scenario) -> None:
    for node_id, node_class in fleet.NODES.items():
        await fleet.register(scenario, node_id, node_class)
    await calls.set_limit(scenario)
    for name, parent in FIRST_QUOTAS.items():
        await quotas.set_parent(scenario, name, parent)
    zone = analytics_pb2.SetPricesRequest(prices={"timezone": scenario.ledger.zone})
    await scenario.submit("Analytics/SetPrices", zone)
    # A cluster without usage keeps no history, which the ledger does not model.
    steps = [calls.acquire_and_settle, prices.set_first]
    scenario.rng.shuffle(steps)
    for step in (*steps, quotas.add_budget):
        await step(scenario)
