"""Programs that make wrapped calls in a pool of processes. They share a cluster, so each has a team of its own."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial

import httpx

from raftalloc import SyncResourceManager
from raftalloc.integrations.llm import rate_limited
from tests.compat.programs.provider import CALL_COST, PRICES, QUESTION, running_provider
from tests.compat.programs.support import bill, gives, poll

CALLS = 4


def set_up(manager, team):
    manager.set_rate_limit(team, requests="600/min")
    manager.update_prices(token_rates={team: PRICES})
    manager.set_quota(team, budgets={"cost": "100/month"})


@cache
def connect(team):
    limiter = SyncResourceManager().rate_limiter(team, agent_type=team)
    return rate_limited(httpx.Client(timeout=60), limiter)


def ask(team, url, _number):
    connect(team).post(f"{url}/v1/chat/completions", json=QUESTION).raise_for_status()


@gives(CALLS * CALL_COST)
def executor_is_billed_exactly(manager):
    set_up(manager, "executor")
    with running_provider() as provider, ProcessPoolExecutor(2) as pool:
        list(pool.map(partial(ask, "executor", provider.url), range(CALLS)))
    return bill(manager, quota="executor")


@gives("billed in full", heavy=True)
def terminated_pool_is_billed(manager):
    set_up(manager, "terminated")
    with running_provider() as provider, multiprocessing.Pool(2) as pool:
        pool.map(partial(ask, "terminated", provider.url), range(CALLS), 1)
    poll(lambda: not manager.get_quota_usage("terminated").budgets[0].committed)
    is_exact = bill(manager, quota="terminated") == CALLS * CALL_COST
    return "billed in full" if is_exact else "estimated"
