"""Admission, backfill, listings and comparisons agree on the order of random queues."""

from itertools import combinations

import numpy as np
import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from raftalloc.core.scheduler.order import listing, pairs, ranking, rules7
from tests.core.fairshare.support import FAIR_ORDERS, job, team
from tests.core.support.commands import node
from tests.core.support.harness import HOUR, MINUTE, Harness
from tools.support.choices import SeededRandom

ORDERS = (commands.FIFO, commands.PRIORITY, *FAIR_ORDERS)
TEAMS = "abcd"
CORES = 12


def random_agent(rng):
    return f"{rng.choice(TEAMS)}_{rng.choice(range(3))}"


@pytest.fixture(params=range(24))
def harness(request):
    """Build a full node with 30 waiting requests, many of which tie in some keys."""
    rng = SeededRandom(request.param)
    settings = commands.SetQueue(order=ORDERS[request.param % len(ORDERS)], ageing_ms=HOUR)
    harness = Harness(settings, node("n1", cpu=CORES, memory=999), team("group"), replicas=None)
    parents = rng.choice([["root"], ["root", "group"]])
    nominals = rng.choice([[{}], [{}, {"cpu": 4}]])
    harness.submit(*(team(name, rng.choice(parents), **rng.choice(nominals)) for name in TEAMS))
    harness.submit(*(job(random_agent(rng), cpu=1) for _ in range(CORES)))
    interval_ms = rng.choice([1, 10 * MINUTE])
    for _ in range(30):
        waiting = job(
            random_agent(rng),
            cpu=1,
            memory=rng.choice([1, 2]),
            priority=rng.choice([commands.LOW, commands.MEDIUM]),
            duration_ms=rng.choice([0, HOUR, 2 * HOUR]),
            terms=PlacementSpec(subpriority=rng.choice([0, 0, 0, 1])),
        )
        harness.submit(waiting)
        harness.advance(interval_ms)
    return harness


def test_every_form_gives_the_listed_order(harness):
    state = harness.state
    requests = state.queue.requests
    buckets = state.queue.buckets
    listed = [row.request.request_id for row in views.queue(state)]
    assert len(listed) == 30

    assert listing.ordered_request_ids(state) == listed
    assert [listing.position(state, each) for each in listed] == list(range(1, 31))
    for first, second in combinations(map(requests.get, listed), 2):
        assert pairs.is_ahead(state, first, second.queued)
        assert not pairs.is_ahead(state, second, first.queued)

    for bucket in buckets.by_key.values():
        assert list(bucket.in_order()) == [each for each in listed if each in bucket.requests]

    slots = list(dict.fromkeys(requests[each].slot for each in listed))
    assert list(ranking.heads_in_order(state, buckets.occupied())) == slots
    assert ranking.sort_slots(state, buckets.occupied(), buckets.head).tolist() == slots
    assert list(rules7.slots_in_order(state)) == slots
    tiers = ranking.request_tiers(state, np.array(slots), buckets.head[slots])
    assert np.lexsort((buckets.head[slots], tiers)).tolist() == list(range(len(slots)))

    remaining = buckets.occupied()
    for taken, expected in zip(ranking.take_in_order(state, remaining), slots, strict=True):
        assert taken == expected
        assert rules7.next_slot(state, remaining, buckets.head) == expected
        remaining[taken] = False


def test_head_leads_only_the_buckets_behind_it(harness):
    state = harness.state
    slots = list(ranking.heads_in_order(state, state.queue.buckets.occupied()))
    behind = state.queue.buckets.occupied()
    for position, slot in enumerate(slots):
        assert ranking.leads(state, slot, behind)
        assert not any(ranking.leads(state, later, behind) for later in slots[position + 1 :])
        behind[slot] = False


def test_places_compare_heads_as_pairs_do(harness):
    state = harness.state
    buckets = state.queue.buckets
    ordered = list(ranking.heads_in_order(state, buckets.occupied()))
    # The two sides have a class in common at most splits, and none at some.
    for split in range(1, len(ordered)):
        slots = np.array(ordered[::-1])
        places = ranking.places_across(state, slots, buckets.head[slots], split)
        assert places[:split].min() > places[split:].max()

    # A head must not count as behind its own plan.
    slots = np.array(ordered * 2)
    places = ranking.request_places(state, slots, buckets.head[slots]).tolist()
    assert places == [*range(0, len(slots), 2), *range(1, len(slots), 2)]
    assert ranking.places_across(state, slots, buckets.head[slots], len(ordered)).tolist() == places
