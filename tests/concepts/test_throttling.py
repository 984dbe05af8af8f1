"""The examples of docs/concepts/throttling.md."""

import pytest

from raftalloc.core.model.throttling.throttle import LimitSpec
from raftalloc.core.throttle import fallback
from tests.core.fairness.limiters import Contest
from tests.core.fairness.teams import Team
from tests.core.support.commands import quota
from tests.core.support.harness import MINUTE, SECOND
from tests.core.throttle.harness import ThrottleHarness, caller, rate


def test_calls_after_the_burst_follow_at_the_rate():
    """The limit is 1 call a second, with a burst of 3. Of 6 calls, the first 3 go at once, and the others
    after 1, 2 and 3 seconds.
    """
    harness = ThrottleHarness(rate(1, burst=3))
    starts = []
    for second in range(4):
        starts += [second] * harness.exhaust()
        harness.advance(SECOND)
    assert starts == [0, 0, 0, 1, 2, 3]


def test_call_counts_against_its_team_and_the_provider():
    """A provider allows 10 calls a second, and `risk` is limited to 4. If `risk` makes as many calls at once
    as it can, it gets 4, and 6 remain for other teams.
    """
    harness = ThrottleHarness(rate(10))
    harness.submit(quota("risk"), quota("audit"))
    harness.set(rate(4), scope="quota:risk")
    assert harness.exhaust(caller("risk-0", "risk")) == 4
    assert harness.exhaust(caller("audit-0", "audit")) == 6


def test_flooding_agent_leaves_another_its_own_rate():
    """`acme` floods the provider, and gets 10 calls a second. `bolt` calls for the first time, and gets its
    own 10 without waiting.
    """
    harness = ThrottleHarness()
    harness.submit(quota("customer"))
    harness.set(rate(10), scope="each_agent:customer")
    acme, bolt = caller("acme", "customer"), caller("bolt", "customer")
    assert harness.exhaust(acme) == 10
    assert harness.exhaust(bolt) == 10
    harness.advance(SECOND)
    assert harness.exhaust(acme) == 10


def test_teams_share_a_rate_by_weight():
    """`risk` has weight 4 and one agent, and `audit` has weight 1 and 12 agents. Of 10 calls a second,
    they get 8 and 2.
    """
    contest = Contest([Team("risk", weight=4), Team("audit", agents=12)], requests="10/s")
    assert contest.held("requests", 5) == pytest.approx({"risk": 8, "audit": 2}, abs=0.5)


def test_long_calls_hold_no_more_slots():
    """Two equal teams share 2 slots. Each holds one, even if one team's calls take ten times as long."""
    contest = Contest([Team("short"), Team("long", call_s=5)], concurrency=2)
    assert contest.held("concurrency", 15) == pytest.approx({"short": 1, "long": 1}, abs=0.1)


def test_fallback_is_taken_out_of_the_limit():
    """With 20% of 600 calls a minute set aside for 4 clients, normal operation admits 480. During an outage,
    each of those clients may make 30 a minute.
    """
    limit = rate(600, MINUTE)
    settings = {"fallback_percent": 20, "fallback_clients": 4}
    assert ThrottleHarness(limit, **settings).exhaust() == 480
    (share,) = fallback.share(LimitSpec((limit,), **settings))
    assert share.amount * MINUTE / share.period_ms == 30
