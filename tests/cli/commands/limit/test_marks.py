"""`limit list` marks a limit that holds calls back while it has tokens left."""

import pytest

from raftalloc.api.v1.throttle_pb2 import Throttled
from raftalloc.errors import RateLimited
from raftalloc.server.servicers.recent_throttling import RECENT_MS, RecentThrottling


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


def test_a_mark_expires_and_ignores_the_providers_own_stops():
    recent = RecentThrottling()
    recent.record("a", Throttled(reason="RATE"), 1000)
    recent.record("b", Throttled(reason="PAUSED"), 1000)
    assert [recent.find(name, "", 1000 + RECENT_MS) for name in "ab"] == [1000, 0]
    assert recent.find("a", "", 1001 + RECENT_MS) == 0
