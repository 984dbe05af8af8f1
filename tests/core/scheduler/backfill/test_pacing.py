"""Backfill limits its searches per second and its live plans."""

import pytest

from raftalloc.core.model.commands import CRITICAL, LOW, MEDIUM, SetQueue
from raftalloc.core.model.events import Promised, PromiseDropped
from raftalloc.core.model.rules import RULES_3
from raftalloc.core.scheduler.backfill.validation import KEPT_STARTS_MIN
from raftalloc.core.state.queue.search_budget import SEARCHES_PER_SECOND
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.commands import allocate, node
from tests.core.support.harness import DAY, HOUR, SECOND, Harness

pytestmark = pytest.mark.slow


def busy_node(rules: int = RULES_VERSION) -> Harness:
    """No request for all cores fits within the next hour. Small ones do."""
    running = allocate("x", cpu=500, duration_ms=HOUR)
    return Harness(SetQueue(depth=1), node("n1", cpu=1_000, memory=1_000), running, rules=rules)


def overtake(harness: Harness) -> None:
    harness.submit(allocate("x", memory=1, priority=LOW))


def overtake_new_head(harness: Harness, priority: int = MEDIUM) -> int:
    """Queue a request, overtake it, and then raise its share so that the next one ranks first."""
    agent = f"t{len(harness.history)}"
    request = allocate(agent, cpu=1_000, memory=1, priority=priority, duration_ms=HOUR, wait_ms=DAY)
    request_id = harness.submit(request).subject
    overtake(harness)
    harness.submit(allocate(agent, memory=1, priority=CRITICAL))
    return request_id


def test_searches_beyond_the_limit_wait_for_the_next_second():
    harness = busy_node()
    heads = [overtake_new_head(harness) for _ in range(SEARCHES_PER_SECOND)]
    late = harness.submit(allocate("late", cpu=1_000, memory=1, wait_ms=DAY)).subject
    harness.advance(SECOND - 1)
    overtake(harness)
    assert harness.values(Promised, "request_id") == heads
    harness.advance(1)
    overtake(harness)
    assert harness.values(Promised, "request_id") == [*heads, late]


def test_lower_priorities_do_not_use_up_the_searches_of_a_higher_one():
    harness = busy_node()
    for _ in range(SEARCHES_PER_SECOND):
        overtake_new_head(harness)
    assert overtake_new_head(harness, CRITICAL) in harness.state.planned_starts.by_id


def test_the_lowest_ranked_plan_is_dropped_beyond_the_limit():
    harness = busy_node()
    heads = []
    for _ in range(KEPT_STARTS_MIN):
        heads.append(overtake_new_head(harness))
        harness.advance(SECOND)
    demoted = heads[3]
    owner = harness.state.queue.requests[demoted].queued.agent_type
    harness.submit(allocate(owner, memory=5, priority=CRITICAL))
    assert not harness.events(PromiseDropped)
    overtake_new_head(harness)
    assert harness.values(PromiseDropped, "request_id") == [demoted]


def test_rules_3_limit_neither():
    harness = busy_node(RULES_3)
    heads = [overtake_new_head(harness) for _ in range(KEPT_STARTS_MIN + 1)]
    assert list(harness.state.planned_starts.by_id) == heads
