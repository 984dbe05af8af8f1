"""Rates that allocations hold, through the manager."""

import time

import pytest

from raftalloc import RateLimited, Rejected


@pytest.fixture
def manager(embedded):
    with embedded().sync as manager:
        manager.register_node("own", {"api_quota.own": "600/min"}, provider=True)
        yield manager


def admitted(limiter, calls):
    """Make up to this many calls without waiting, and return the number that were admitted."""
    for count in range(calls):
        try:
            limiter.acquire(timeout=0).settle()
        except RateLimited:
            return count
    return calls


def test_short_allocations_stay_within_the_capacity(manager):
    started = time.perf_counter()
    for _ in range(3):
        with manager.acquire({"api_quota.own": 600}, agent_id="px_1") as allocation:
            limiter = allocation.rate_limiter()
            for _ in range(10):
                limiter.acquire(timeout=30).settle()
    assert 10 + 10 * (time.perf_counter() - started) >= 29


def test_held_rate_serves_only_its_holder_through_an_earlier_limiter(manager):
    manager.set_rate_limit("own", requests="600/min")
    limiter = manager.rate_limiter("own", agent_id="px_1")
    assert admitted(limiter, 1) == 1
    with manager.acquire({"api_quota.own": 600}, agent_id="px_1"):
        for _ in range(20):
            limiter.acquire(timeout=5).settle()
        for other in ({"agent_id": "px_2"}, {}):
            assert admitted(manager.rate_limiter("own", **other), 1) == 0
    limiter.acquire(timeout=5).settle()


def test_held_rate_needs_no_rate_limit(manager):
    with manager.acquire({"api_quota.own": 600}, agent_id="px_1"):
        assert admitted(manager.rate_limiter("own", agent_id="px_1"), 1) == 1


def test_holder_of_a_small_rate_uses_the_rest_too(manager):
    manager.set_rate_limit("own", requests="600/min")
    with manager.acquire({"api_quota.own": 6}, agent_id="px_1"):
        limiter = manager.rate_limiter("own", agent_id="px_1")
        for requests in (1, 100, 1, 400):
            limiter.acquire(requests=requests, timeout=5).settle()
        assert admitted(limiter, 1) == 1


def test_budget_of_requests_pays_once(manager):
    manager.set_rate_limit("own", requests="1200/min")
    manager.set_quota("px", {}, budgets={"api_quota.own": "100000/day"})
    started = time.perf_counter()
    with manager.acquire({"api_quota.own": 600}, agent_id="px_1"):
        manager.rate_limiter("own", agent_id="px_1").acquire(requests=500, timeout=5).settle()
    (budget,) = manager.get_quota_usage("px").budgets
    assert budget.spent <= 1 + 10 * (time.perf_counter() - started)


@pytest.mark.parametrize(
    ("caller", "limits", "rules"),
    [
        ({"agent_type": "acme"}, {}, {"budgets": {"api_quota.own": "3/day"}}),
        ({"agent_type": "px", "workflow_id": "w"}, {}, {"workflow_budgets": {"api_quota.own": 3}}),
        ({"agent_type": "acme"}, {"api_quota.own": 0}, {}),
    ],
)
def test_held_rate_escapes_no_cap_that_its_allocation_is_outside_of(manager, caller, limits, rules):
    manager.set_rate_limit("own", requests="600/min")
    manager.set_quota(caller["agent_type"], limits, **rules)
    with manager.acquire({"api_quota.own": 600}, agent_id="px_1", workflow_id="other"):
        limiter = manager.rate_limiter("own", agent_id="px_1", **caller)
        for _ in range(0 if limits else 3):
            limiter.acquire(timeout=5).settle()
        with pytest.raises(Rejected, match=r"quota (acme|px)"):
            limiter.acquire(timeout=5)
