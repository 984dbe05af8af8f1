"""`limit list` marks a limit that holds calls back while it has tokens left."""

import asyncio

import pytest

from raftalloc.api.v1.throttle_pb2 import AcquireRequest, ListLimitsRequest
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.errors import RateLimited
from raftalloc.server.servicers.recent_throttling import RECENT_MS, RecentThrottling
from tests.server.auth.support import run


def test_only_the_limit_that_refused_a_call_is_marked(replica, cli):
    cli("limit set openai tokens=600000/hour")
    cli("limit set openai tokens=6000/hour --agent greedy")
    limiter = replica.rate_limiter("openai", agent_id="greedy")
    with limiter.acquire(tokens=5000):
        pass
    assert "throttled" not in cli("limit list").stdout
    with pytest.raises(RateLimited), limiter.acquire(tokens=4000, timeout=0):
        pass
    rows = cli("limit list").stdout.splitlines()[1:]
    assert [("greedy" in row, "recently throttled" in row) for row in rows] == [
        (False, False),
        (True, True),
    ]


@pytest.mark.parametrize("limit", ["requests=1/hour", "concurrency=1"])
def test_a_limit_for_each_agent_is_marked(replica, cli, limit):
    cli(f"limit set openai {limit} --each-agent")
    limiter = replica.rate_limiter("openai", agent_id="greedy")
    with limiter.acquire():
        assert "throttled" not in cli("limit list").stdout
        with pytest.raises(RateLimited), limiter.acquire(timeout=0):
            pass
    assert "recently throttled" in cli("limit list").stdout


def test_a_permit_that_is_granted_after_a_wait_leaves_a_mark():
    async def scenario(harness):
        throttle = harness.admin.throttle
        await throttle.set_limit(build_set_rate_limit_request("openai", tokens="100/s"))
        caller = {"name": "openai", "agent_id": "patient"}
        request = AcquireRequest(caller=caller, cost={"tokens": 100}, wait_ms=60_000)
        permits = await asyncio.gather(*(throttle.acquire(request) for _ in range(2)))
        assert all(permit.granted for permit in permits)
        (status,) = (await throttle.list_limits(ListLimitsRequest())).limits
        assert status.throttled_ms

    run(scenario)


def test_a_mark_expires_and_ignores_the_providers_own_stops():
    recent = RecentThrottling()
    recent.record("a", "RATE", "", 1000)
    recent.record("b", "PAUSED", "", 1000)
    assert [recent.find(name, "", 1000 + RECENT_MS) for name in "ab"] == [1000, 0]
    assert recent.find("a", "", 1001 + RECENT_MS) == 0
