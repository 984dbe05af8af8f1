"""Requests search for victims in queue order, and requeued victims have one place in it."""

from itertools import combinations

import numpy as np
import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted
from raftalloc.core.preemption.rivals import FAILURES_MAX
from raftalloc.core.scheduler.order import listing, ranking
from tests.core.fairshare.support import job, order
from tests.core.support.commands import node, provider
from tests.core.support.harness import MINUTE, SECOND, Harness

PREEMPTION = c.SetQueue(preemption=c.LOWER_PRIORITY)


def with_victim(**options):
    """Build a full node, of which `big` holds 75% and wants more."""
    running = job("big_1", cpu=3), job("batch_1", cpu=1, priority=c.LOW)
    return Harness(PREEMPTION, node("n", cpu=4), *running, job("big_2", cpu=1), **options)


def winner(harness):
    harness.advance(2 * MINUTE)
    return harness.events(Granted)[-1].agent_type


@pytest.mark.parametrize(("rules", "team"), [(7, "big"), (8, "small")])
def test_the_first_request_in_the_queue_gets_the_victim(rules, team):
    harness = with_victim(rules=rules)
    harness.submit(job("small_1", cpu=1))
    assert winner(harness) == team


def test_an_earlier_claim_stands():
    harness = with_victim()
    harness.advance(MINUTE + 16 * SECOND)
    harness.submit(job("small_1", cpu=1))
    assert winner(harness) == "big"


def test_a_queue_for_something_else_hides_no_rival():
    harness = with_victim(replicas=None)
    harness.submit(provider("api", api_quota=99), job("mail_1", api_quota=99))
    harness.submit(*(job("web_1", api_quota=1 + each) for each in range(2 * FAILURES_MAX)))
    harness.submit(job("small_1", cpu=1))
    assert winner(harness) == "small"


def test_leaving_buckets_out_does_not_reorder_requeued_victims():
    harness = Harness(c.SetQueue(preemption=c.LOWER_PRIORITY, order=c.FAIR_SHARE), node("n", cpu=3))
    victims = [job(f"{name}_1", cpu=1, priority=c.LOW, requeue=True) for name in "ab"]
    harness.submit(job("rest_1", cpu=1), *victims, job("sweep_1", cpu=1, count=9))
    harness.advance(2 * MINUTE)
    harness.submit(job("rest_2", cpu=1))
    assert order(harness)[:2] == ["rest_2", "sweep_1"]

    state = harness.state
    listed = [state.queue.requests[each].slot for each in listing.ordered_request_ids(state)]
    assert len(listed) == 4
    for subset in (each for size in (2, 3, 4) for each in combinations(listed, size)):
        remaining = np.isin(np.arange(len(state.queue.buckets.status)), subset)
        for taken, expected in zip(ranking.take_in_order(state, remaining), subset, strict=True):
            assert taken == expected
            remaining[taken] = False
