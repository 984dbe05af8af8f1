"""Programs that set quotas and budgets."""

import asyncio

from raftalloc import RateLimited, Rejected
from tests.compat.programs.support import gives, poll, spent, try_acquire, use_tokens

GPU = {"gpu": 1, "agent_type": "lab", "agent_id": "lab_1"}
TWO_GPU_SECONDS = "2s/day"


def register_gpus(manager):
    manager.register_node("box", {"cpu": 8}, devices=["A100"] * 4)


@gives(10, embedded=True)
def new_budget_counts_earlier_spending(manager):
    manager.set_rate_limit("llm", requests="600/min")
    manager.update_prices(token_rates={"llm": {"input_tokens": 10}})
    manager.set_quota("research")
    use_tokens(manager, input_tokens=1_000_000)
    manager.set_quota("research", budgets={"cost": "50/month"})
    poll(lambda: not manager.get_quota_usage("research").budgets[0].is_incomplete)
    return spent(manager)


@gives(["BUDGET_EXCEEDED", "granted"], embedded=True)
def request_must_fit_the_budget(manager):
    register_gpus(manager)
    manager.set_quota("lab", budgets={"gpu": "20h/week"})
    return [try_acquire(manager, **GPU | {"gpu": 4}, duration=each) for each in ("6h", "4h")]


@gives(["preempted", "BUDGET_EXCEEDED"], embedded=True)
def budget_that_runs_out_preempts_open_ended_work(manager):
    register_gpus(manager)
    manager.set_quota("lab", budgets={"gpu": TWO_GPU_SECONDS})
    with manager.acquire(**GPU) as allocation:
        poll(lambda: allocation.preempt_at)
        return "preempted", try_acquire(manager, **GPU)


@gives("both preempted", embedded=True)
def preempting_budget_ends_all_work(manager):
    register_gpus(manager)
    manager.set_quota("lab", budgets={"gpu": "100h/day"})
    with manager.acquire(**GPU) as open_ended, manager.acquire(**GPU, duration="1h") as timed:
        manager.set_quota("lab", budgets={"gpu": f"{TWO_GPU_SECONDS},preempt"})
        poll(lambda: open_ended.preempt_at and timed.preempt_at)
        return "both preempted"


@gives("goes on", embedded=True)
def refusing_budget_ends_no_work(manager):
    register_gpus(manager)
    manager.set_quota("lab", budgets={"gpu": f"{TWO_GPU_SECONDS},refuse"})
    with manager.acquire(**GPU) as allocation:
        poll(lambda: try_acquire(manager, **GPU) == "BUDGET_EXCEEDED")
        allocation.renew()
        return "preempted" if allocation.preempt_at else "goes on"


@gives({"cpu": 4, "gpu": 2, "memory": 16, "budgets": ["500/month"]}, embedded=True)
async def concurrent_edits_keep_each_others_caps(manager):
    caps = {"cpu": 4, "gpu": 2, "memory": 16}
    manager.set_quota("lab", budgets={"cost": "500/month"})
    edits = (manager.asynchronous.set_quota("lab", {kind: cap}) for kind, cap in caps.items())
    await asyncio.gather(*edits)
    usage = manager.get_quota_usage("lab")
    budgets = [each.budget for each in usage.budgets]
    return {kind: usage[kind].limit for kind in caps} | {"budgets": budgets}


def try_call(manager, team, name="llm"):
    try:
        with manager.rate_limiter(name, agent_type=team).acquire(timeout=0) as permit:
            permit.settle(input_tokens=1)
    except RateLimited:
        return "throttled"
    except Rejected as error:
        return error.code
    return "served"


def limit_only_north(manager):
    for team in ("north", "south"):
        manager.set_quota(team, budgets={"tokens.llm": "1000/month"})
    manager.set_rate_limit("llm", requests="1/day", quota="north")


@gives("served", embedded=True)
def team_with_a_budget_is_served_beside_a_limited_one(manager):
    limit_only_north(manager)
    return try_call(manager, "south")


@gives(["served", "throttled", "UNKNOWN_RATE_LIMIT", "UNKNOWN_RATE_LIMIT"], embedded=True)
def limit_holds_and_uncovered_callers_are_refused(manager):
    limit_only_north(manager)
    manager.set_quota("west")
    calls = [("north", "llm"), ("north", "llm"), ("south", "lmm"), ("west", "llm")]
    return [try_call(manager, *each) for each in calls]


def reserve_gpus(manager, duration):
    """Reserve 4 GPUs at 10 an hour each, under a budget of 100."""
    register_gpus(manager)
    manager.update_prices({"gpu": 10})
    manager.set_quota("lab", budgets={"cost": "100/30d"})
    return manager.reserve_resources("w", "earliest", duration, {"gpu": 4}, agent_type="lab")


@gives(False, embedded=True)
def reservation_must_fit_the_budget(manager):
    return reserve_gpus(manager, "48h").success


@gives(["granted", "at most the window"], embedded=True)
def team_draws_from_a_window_that_takes_most_of_its_budget(manager):
    reservation = reserve_gpus(manager, "2h")
    with manager.acquire(**GPU | {"gpu": 4}, duration="1h", reservation_id=reservation.id):
        (budget,) = manager.get_quota_usage("lab").budgets
        charged = round(budget.spent + budget.committed, 2)
        return "granted", "at most the window" if charged <= 80 else charged
