"""Steps that create, move and delete quotas, and that set, adjust and delegate their budgets."""

import asyncio
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.api.v1 import quotas_pb2, simulation_pb2
from raftalloc.server.past_spending import list_incomplete
from tools.money.checks import Mismatch
from tools.money.ledger import DAY_MS, HOUR_MS, ROLLING
from tools.money.scenario import AGENT_TYPES, FIRST_QUOTAS, LATE_QUOTAS
from tools.money.steps import calls, periods, work

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.money.ledger import Budget
    from tools.money.rpcs import Step
    from tools.money.scenario import Scenario

PERIODS = (("day", 0), ("day", 0), ("week", 0), ("month", 0))
WINDOWS = ((ROLLING, 12 * HOUR_MS), (ROLLING, 2 * DAY_MS))
AMOUNTS = (30, 100, 200, 400, 1500)
BUDGETS_MAX = 6
NANOS = 10**9


class NewBudget(NamedTuple):
    """A budget to add, and the request that sets it beside the quota's others."""

    period: str
    length_ms: int
    amount: int
    request: quotas_pb2.ApplyQuotasRequest


def _to_message(period: str, length_ms: int, amount: Fraction | int) -> quotas_pb2.Budget:
    return quotas_pb2.Budget(
        kind="cost",
        amount_unit_s=int(amount * NANOS),
        period=f"PERIOD_{period.upper()}",
        length_ms=length_ms,
    )


def _list_budgets(scenario: Scenario, quota: str) -> list[Budget]:
    return [each for each in scenario.ledger.budgets if each.quota == quota]


# Quotas


async def set_parent(scenario: Scenario, name: str, parent: str) -> None:
    request = quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent)
    if await scenario.send("Quotas/SetQuota", request):
        scenario.ledger.parents[name] = parent
    await scenario.observe()


async def create_or_move(scenario: Scenario) -> None:
    """Create the quota of a type that may have run already, or move that quota."""
    rng = scenario.rng
    await set_parent(scenario, rng.choice(LATE_QUOTAS), rng.choice(("root", "org")))


async def delete(scenario: Scenario) -> None:
    ledger, name = scenario.ledger, scenario.rng.choice(LATE_QUOTAS)
    if await scenario.send("Quotas/DeleteQuota", quotas_pb2.DeleteQuotaRequest(agent_type=name)):
        ledger.parents.pop(name, None)
        ledger.budgets = [each for each in ledger.budgets if each.quota != name]
    await scenario.observe()


# New budgets


def _pick_budget(scenario: Scenario) -> NewBudget | None:
    rng, ledger = scenario.rng, scenario.ledger
    quota = rng.choice((*FIRST_QUOTAS, *LATE_QUOTAS, "default", "root"))
    period, length_ms = rng.choice(PERIODS + WINDOWS)
    taken = [(each.quota, each.period, each.length_ms) for each in ledger.budgets]
    if (quota, period, length_ms) in taken or len(taken) >= BUDGETS_MAX:
        return None
    amount = rng.choice(AMOUNTS)
    node = quotas_pb2.QuotaNode(
        name=quota, parent=ledger.parents.get(quota, rng.choice(("root", "org")))
    )
    kept = ((each.period, each.length_ms, each.amount) for each in _list_budgets(scenario, quota))
    for budget in (*kept, (period, length_ms, amount)):
        node.allowance.budgets.append(_to_message(*budget))
        node.allowance.budgets[-1].at_zero = rng.choice(quotas_pb2.Budget.AtZero.values())
    if rng.happens(0.6):  # Only a budget of a resource can be delegated.
        node.allowance.budgets.add(kind="gpu", amount_unit_s=NANOS, period="PERIOD_MONTH")
    return NewBudget(period, length_ms, amount, quotas_pb2.ApplyQuotasRequest(nodes=[node]))


def _record(scenario: Scenario, new: NewBudget) -> Budget:
    (node,) = new.request.nodes
    scenario.ledger.parents[node.name] = node.parent
    scenario.note("rolling budget" if new.length_ms else "calendar budget", node)
    return scenario.ledger.add_budget(node.name, new.period, new.length_ms, Fraction(new.amount))


async def add_budget(scenario: Scenario) -> None:
    """Simulate a new budget, perhaps after a job and a wait, and then take the same steps."""
    rng, ledger = scenario.rng, scenario.ledger
    if not (new := _pick_budget(scenario)):
        return
    job, until_ms = work.pick_job(rng), scenario.pick_later_time()
    if rng.happens(0.4):  # Part of the simulated spending then falls before the period.
        until_ms = ledger.bounds("day", until_ms)[1] + rng.randint(1, 13 * HOUR_MS)
    simulation = simulation_pb2.WhatIfRequest()
    if is_later := rng.happens(0.5):
        simulation.steps.add(allocate=job)
        simulation.steps.add(advance_ms=until_ms - ledger.now_ms)
    simulation.steps.add(apply_quotas=new.request)
    outcomes = (await scenario.replica.call("Simulation/WhatIf", simulation)).outcomes
    if is_later:
        real = await scenario.submit("Allocator/Allocate", job)
        if real.WhichOneof("outcome") != outcomes[0].allocated.WhichOneof("outcome"):
            raise Mismatch(f"what-if gave {outcomes[0].allocated}, but the cluster {real}")
        await scenario.advance_to(until_ms)
    budget = _record(scenario, new)
    scenario.checks.simulation(outcomes[-1], budget)
    await _set(scenario, new, budget, ())


async def add_budget_with_paused_rollups(scenario: Scenario) -> None:
    """Go on spending while a new budget waits for its earlier spending."""
    if new := _pick_budget(scenario):
        steps = calls.acquire_and_settle, work.allocate, periods.pass_time
        scenario.note("rollups paused")
        await _set(scenario, new, _record(scenario, new), scenario.rng.choices(steps, k=4))


async def _set(scenario: Scenario, new: NewBudget, budget: Budget, steps: Sequence[Step]) -> None:
    """Set a budget, and take some steps before the rollup worker can answer."""
    replica = scenario.replica
    scenario.incomplete = budget
    replica.rollups_running.clear()
    setting = asyncio.create_task(replica.call("Quotas/ApplyQuotas", new.request))
    await scenario.wait_while(lambda state: not (setting.done() or list_incomplete(state)))
    await scenario.observe()
    for step in steps:
        await step(scenario)
    await scenario.advance_to(budget.set_ms + 1)  # The leader waits for that millisecond to end.
    replica.rollups_running.set()
    await setting
    await scenario.wait_while(list_incomplete)
    await scenario.observe()
    scenario.incomplete = None


# Existing budgets


async def edit_budget(scenario: Scenario) -> None:
    """Change a budget's amount, which keeps its spending, or remove the budget."""
    rng, budgets = scenario.rng, scenario.ledger.budgets
    if not budgets:
        return
    budget = rng.choice(budgets)
    budget.amount = Fraction(rng.choice(AMOUNTS))
    message = _to_message(budget.period, budget.length_ms, budget.amount)
    patch = quotas_pb2.QuotaPatch(name=budget.quota, must_exist=True)
    if rng.happens(0.7):
        patch.allowance.budgets.append(message)
    else:
        budgets.remove(budget)
        patch.removals.add(
            setting="budgets", name="cost", period=message.period, length_ms=message.length_ms
        )
    await scenario.submit("Quotas/EditQuota", quotas_pb2.EditQuotaRequest(patch=patch))


async def adjust(scenario: Scenario) -> None:
    rng, ledger = scenario.rng, scenario.ledger
    if not ledger.budgets:
        return
    quota = rng.choice(ledger.budgets).quota
    budgets = _list_budgets(scenario, quota)
    # The ledger does not model which steps of a rolling window a credit empties.
    is_credit = all(each.period != ROLLING for each in budgets) and rng.happens(0.6)
    amount = rng.randint(1, 50) * (-1 if is_credit else 1)
    for budget in budgets:
        ledger.adjust(budget, Fraction(amount))
    scenario.checks.skip_growth()
    request = quotas_pb2.AdjustSpendingRequest(
        quota=quota, kind="cost", amount_unit_s=amount * NANOS, reason="a test"
    )
    await scenario.submit("Quotas/AdjustSpending", request)


async def delegate(scenario: Scenario) -> None:
    """Set aside some GPU-hours, and start a job with the token, which must still pay its cost."""
    rng, ledger = scenario.rng, scenario.ledger
    budgeted = {each.quota for each in ledger.budgets}
    if agent_types := [each for each in AGENT_TYPES if budgeted.intersection(ledger.path(each))]:
        job = work.pick_job(rng, rng.choice(agent_types))
        job.duration_ms = rng.randint(60_000, 2 * HOUR_MS)
        job.terms.budget_token = rng.token(16).hex()
        request = quotas_pb2.DelegateBudgetRequest(
            agent_id=job.agent_id,
            amounts_unit_s={"gpu": 100 * 3600},
            token=job.terms.budget_token,
        )
        if response := await scenario.submit("Quotas/DelegateBudget", request):
            scenario.delegations.append(response.delegation_id)
            await work.start(scenario, job)


async def return_delegation(scenario: Scenario) -> None:
    if not scenario.delegations:
        await delegate(scenario)
    if scenario.delegations:
        request = quotas_pb2.ReturnBudgetRequest(delegation_id=scenario.delegations.pop())
        await scenario.submit("Quotas/ReturnBudget", request)
