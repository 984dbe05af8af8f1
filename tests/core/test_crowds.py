"""The work for a crowd of waiters grows no faster than their number. It is counted, not timed."""

import random  # noqa: TID251 - seeded
import sys
from itertools import islice

import pytest

from raftalloc.core.model.commands import (
    LOW,
    LOWER_PRIORITY,
    RECLAIM_NOMINAL,
    Cancel,
    SetQueue,
)
from raftalloc.core.model.events import Granted, Preempting, Withdrawn
from raftalloc.core.preemption.search_order import outlasts_grace, searchers
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.backfill import validation
from tests.core.support.commands import allocate, provider, quota_with
from tests.core.support.harness import HOUR, SECOND, Harness

PREEMPTION = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0, per_hour=0)
SETTINGS = {"preemption": PREEMPTION, "reclaim": SetQueue(reclaim=RECLAIM_NOMINAL)}
SHORT_MS = 6 * SECOND
"""Less than the grace period."""
SMALL, LARGE = 30, 90


def crowd(name, size, **fields):
    return [allocate(f"{name}_{n}", agent_type=name, api_quota=1, **fields) for n in range(size)]


def count_calls(action, function=None):
    """Return the number of Python calls, of one function or of all. Resuming a generator counts too."""
    calls = 0

    def count(frame, event, _argument):
        nonlocal calls
        calls += event == "call" and (function is None or frame.f_code is function.__code__)

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(previous)
    return calls


def full_provider(size, *setup):
    """Return a full provider, beside a possible victim that is of no use to its waiters."""
    providers = provider("llm", api_quota=size), provider("pg", db_connections=1)
    harness = Harness(*setup, *providers, replicas=None)
    harness.submit(allocate("idle", db_connections=1, priority=LOW), *crowd("holder", size))
    return harness


def time_out(size, *setup):
    harness = full_provider(size, *setup)
    harness.submit(*crowd("waiter", size, wait_ms=SHORT_MS))
    calls = count_calls(lambda: harness.advance(SHORT_MS))
    assert len(harness.events(Withdrawn)) == size
    return calls


def lose_leases(size, *setup):
    harness = full_provider(size, *setup)
    harness.submit(*crowd("waiter", size, wait_ms=HOUR, lease_ttl_ms=SHORT_MS, renews_wait=True))
    calls = count_calls(lambda: harness.advance(SHORT_MS))
    assert len(harness.events(Withdrawn)) == size
    return calls


def cancel(size, *setup):
    harness = full_provider(size, *setup)
    harness.submit(*crowd("waiter", size, wait_ms=HOUR))
    waiting = harness.state.queue.requests.items()
    cancellations = [Cancel(each, pending.queued.agent_id) for each, pending in waiting]
    calls = count_calls(lambda: harness.submit(*cancellations))
    assert len(harness.events(Withdrawn)) == size
    return calls


def replace_holders(size, *setup):
    harness = full_provider(size, *setup)
    _, *holder_ids = harness.values(Granted, "allocation_id")
    harness.submit(*crowd("waiter", size, wait_ms=HOUR))
    calls = count_calls(lambda: harness.release(*holder_ids))
    assert not harness.state.queue.requests
    return calls


def release_at_own_limits(size, *setup):
    limit = quota_with("customer", agent_allocations_max=1)
    harness = Harness(*setup, provider("llm", api_quota=10 * size), limit, replicas=None)
    harness.submit(*crowd("customer", size))
    holder_ids = harness.values(Granted, "allocation_id")
    harness.submit(*crowd("customer", size, wait_ms=HOUR) * 2)
    calls = count_calls(lambda: harness.release(*holder_ids))
    assert len(harness.state.queue.requests) == size
    return calls


@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize(
    "ending", [time_out, lose_leases, cancel, replace_holders, release_at_own_limits]
)
def test_work_per_waiter_does_not_grow_with_the_crowd(ending, setting):
    small, large = (ending(size, SETTINGS[setting]) / size for size in (SMALL, LARGE))
    assert large < 1.2 * small


@pytest.mark.parametrize("setting", SETTINGS)
def test_victim_searches_at_most_double_the_work_of_time_outs(setting):
    assert time_out(SMALL, SETTINGS[setting]) < 2 * time_out(SMALL)


@pytest.mark.parametrize("check", [feasibility.try_start, validation._is_feasible])
def test_arriving_preemptor_does_not_repeat_a_check_for_each_earlier_one(check):
    def checks_of_last_arrival(size):
        harness = Harness(PREEMPTION, provider("llm", api_quota=size), replicas=None)
        harness.submit(*crowd("holder", size, priority=LOW))
        *earlier, last = crowd("waiter", size, wait_ms=HOUR)
        harness.submit(*earlier)
        calls = count_calls(lambda: harness.submit(last), check)
        assert len(harness.events(Preempting)) == size
        return calls

    assert checks_of_last_arrival(30) == checks_of_last_arrival(10)


@pytest.mark.parametrize("seed", range(12))
def test_searchers_equal_a_walk_over_the_bucket(seed):
    rng = random.Random(seed)
    harness = Harness(provider("llm", api_quota=8), replicas=None)
    agents = [f"team_{number}" for number in range(rng.choice([1, 5, 40]))]
    harness.submit(
        *(allocate(rng.choice(agents), agent_type="team", api_quota=1) for _ in range(8))
    )
    for _ in range(80):
        wait_ms = HOUR if rng.random() < 0.02 else SHORT_MS
        harness.submit(
            allocate(rng.choice(agents), agent_type="team", api_quota=1, wait_ms=wait_ms)
        )
    state = harness.state
    (bucket,) = state.queue.buckets.by_key.values()
    for limit in range(1, 82):
        first = map(state.queue.requests.get, islice(bucket.in_order(), limit))
        expected = [pending for pending in first if outlasts_grace(state, pending.queued)]
        assert list(searchers(state, bucket, limit)) == expected
