"""Calls without a token limit stay near a budget, by the bill that the provider keeps."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest

from raftalloc.integrations.llm import meter, rate_limited
from tests.integrations.llm.support import NO_ROOTS, create, words
from tools.support.mock_provider import replies
from tools.support.mock_provider.account import Generation
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow
BUDGET = 10
CALLS = 200


def answer_at_length(provider, shortest):
    lengths = itertools.cycle(range(30_000, shortest - 1, -1_499))

    def respond(_path, request):
        with provider.lock:
            text = words(next(lengths))
            call = Generation(f"resp_{len(provider.generations)}", "mock", text, 3)
            provider.generations[call.id] = call
        time.sleep(0.5)  # The calls must overlap.
        return replies.chat(request, call)

    provider.respond = respond


def is_served(client):
    try:
        create(client, max_tokens=openai.omit)
    except openai.BadRequestError as error:
        if error.code != "BUDGET_EXCEEDED":
            raise
        return False
    return True


@pytest.fixture
def wrapper(team, manager, provider):
    meter.process_history.cache_clear()
    limiter = manager.rate_limiter(team.name, agent_type=team.name)
    http = rate_limited(openai.DefaultHttpxClient(verify=NO_ROOTS), limiter)
    url = f"{provider.url}/v1"
    with openai.Client(
        base_url=url, api_key=provider.key, http_client=http, timeout=WAIT_TIMEOUT_S
    ) as client:
        yield [client]


@pytest.fixture
def two_proxies(team):
    team.serve(connections=CALLS)
    first = team.client()
    team.serve(connections=CALLS)
    return [first, team.client()]


@pytest.mark.parametrize("shortest", [1, 30_000])
@pytest.mark.parametrize("route", ["wrapper", "two_proxies"])
def test_long_calls_after_short_ones_stay_near_the_budget(request, team, provider, route, shortest):
    clients = request.getfixturevalue(route)
    team.set_quota(budgets={"cost": f"{BUDGET}/30d"})
    assert all(map(is_served, clients * 64))
    answer_at_length(provider, shortest)
    with ThreadPoolExecutor(CALLS) as pool:
        served = sum(pool.map(is_served, clients * (CALLS // len(clients))))
    print(f"{served} calls were served, and the bill is {provider.bill()}")
    assert 0.9 * BUDGET <= provider.bill() <= 1.2 * BUDGET
    team.expect_cost(provider.bill())
