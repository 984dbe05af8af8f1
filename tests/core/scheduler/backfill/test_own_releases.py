"""A request whose quota frees at a known time starts then, and keeps only the capacity that it needs."""

import random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import CRITICAL, LOW, NO_BACKFILL, SetQueue
from raftalloc.core.model.records import GRANTED, REJECTED
from raftalloc.core.model.rules import RULES_8, RULES_9
from raftalloc.core.query import views
from raftalloc.core.state.root import RULES_VERSION
from tests.core.scheduler.backfill.support import UNIT, gpu_node, has_started
from tests.core.support.commands import allocate, node, provider, quota, quota_with, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness


def queue_behind_limit(harness, **fields):
    """Queue a request of `acme`, and overtake it within that quota, so that it gets a plan."""
    waiter = allocate("acme", priority=CRITICAL, wait_ms=DAY, duration_ms=HOUR, **fields)
    request_id = harness.submit(waiter).subject
    harness.submit(allocate("acme", cpu=1))
    return request_id


def fill_with_low_work(harness, kind="gpu"):
    """Return how many single units the long jobs of another team get."""
    job = allocate("bolt", priority=LOW, duration_ms=30 * DAY, **{kind: UNIT})
    granted = 0
    while harness.submit(job).status == GRANTED:
        granted += 1
    return granted


@pytest.mark.parametrize("held_cards", [1, 3, 6])
@pytest.mark.parametrize("nodes", [1, 3])
def test_plan_keeps_only_the_cards_that_its_owner_will_not_release(held_cards, nodes):
    harness = Harness(*(gpu_node(f"n{each}") for each in range(nodes)), quota("acme", gpu=6 * UNIT))
    # The owner gets the last cards of the last node, which placement would choose last.
    others = [
        harness.submit(allocate("bolt", gpu=UNIT)).subject for _ in range(8 * nodes - held_cards)
    ]
    harness.submit(allocate("acme", gpu=held_cards * UNIT, duration_ms=HOUR))
    harness.release(*others)
    request_id = queue_behind_limit(harness, gpu=6 * UNIT)

    assert fill_with_low_work(harness) == 8 * nodes - 6
    harness.advance(HOUR)
    assert has_started(harness, request_id)


def test_cards_that_the_owner_releases_early_stay_free_for_the_start():
    harness = Harness(gpu_node("big", 4), quota("acme", gpu=4 * UNIT))
    for hours in (1, 2):
        harness.submit(allocate("acme", gpu=2 * UNIT, duration_ms=hours * HOUR))
    request_id = queue_behind_limit(harness, gpu=4 * UNIT)

    harness.advance(HOUR)
    assert fill_with_low_work(harness) == 0
    harness.advance(HOUR)
    assert has_started(harness, request_id)


def plan_whole_node(*setup):
    harness = Harness(gpu_node("big"), quota("acme", gpu=8 * UNIT), *setup)
    harness.submit(allocate("acme", gpu=UNIT, duration_ms=HOUR))
    queue_behind_limit(harness, gpu=8 * UNIT)
    return harness


def test_work_that_ends_before_the_start_uses_the_kept_cards():
    short_job = allocate("bolt", priority=LOW, gpu=7 * UNIT, duration_ms=HOUR)
    assert plan_whole_node().submit(short_job).status == GRANTED


def test_without_backfill_no_work_uses_the_kept_cards():
    harness = plan_whole_node(SetQueue(backfill=NO_BACKFILL))
    short_job = allocate("bolt", priority=LOW, gpu=UNIT, duration_ms=MINUTE)
    assert harness.submit(short_job).status == REJECTED


def test_without_backfill_the_hold_ends_at_the_start_before_its_listed_expiry():
    harness = plan_whole_node(SetQueue(backfill=NO_BACKFILL))
    (request_id,) = harness.state.queue.requests
    assert views.queue(harness.state)[0].held_until_ms == harness.state.now_ms + 5 * HOUR
    harness.advance(HOUR)
    assert has_started(harness, request_id)
    assert not harness.state.planned_starts.by_id


def test_plan_gives_up_its_cards_if_the_quota_will_not_be_free_after_all():
    harness = Harness(gpu_node("big"), quota("acme", gpu=4 * UNIT))
    harness.submit(allocate("acme", gpu=UNIT, duration_ms=HOUR))
    queue_behind_limit(harness, gpu=4 * UNIT)
    large_job = allocate("bolt", priority=LOW, gpu=7 * UNIT)
    assert harness.submit(large_job).status == REJECTED

    harness.submit(quota_with("acme", allocations_max=1))
    assert harness.submit(large_job).status == GRANTED


def minutes_until_start(seed, rules):
    """Run a random workload in which LOW work arrives while a large request waits for its own limit."""
    draw = random.Random(seed)
    kind = draw.choice(["gpu", "gpu", "memory", "db_connections"])
    suppliers = draw.randint(1, 3)
    setup = [node("cores", cpu=64)]
    for name in map("s{}".format, range(suppliers)):
        make = provider if kind == "db_connections" else node
        setup.append(gpu_node(name) if kind == "gpu" else make(name, **{kind: 8 * UNIT}))
    count = draw.choice([1, 1, 2])
    size = draw.randint(3, min(8, 8 * suppliers // count))
    limit = {kind: (count * size + draw.randint(0, 1)) * UNIT}
    setup.append(
        draw.choice([quota("acme", **limit), quota_with("acme", agent_limits=vector(limit))])
    )
    setup += draw.choice([[], [], [], [SetQueue(backfill=NO_BACKFILL)]])
    harness = Harness(*setup, rules=rules)
    for agent in draw.choices(["acme", "bolt"], k=draw.randint(0, 4)) + ["acme"] * 2:
        minutes = draw.randint(1, 8) * 5
        harness.submit(
            allocate(agent, duration_ms=minutes * MINUTE, **{kind: draw.randint(1, 2) * UNIT})
        )
    request_id = queue_behind_limit(harness, count=count, gang=count > 1, **{kind: size * UNIT})
    for minutes in range(0, 60, 5):
        if has_started(harness, request_id):
            return minutes
        fill_with_low_work(harness, kind)
        harness.advance(5 * MINUTE)
    return 60


def delayed_seeds(seeds, rules):
    return [
        each
        for each in seeds
        if minutes_until_start(each, rules) > minutes_until_start(each, RULES_8)
    ]


@pytest.mark.parametrize(
    "seeds", [4, pytest.param(200, marks=[pytest.mark.slow, pytest.mark.heavy])]
)
@pytest.mark.timeout(900)
def test_large_request_never_starts_later_than_under_rules_8(seeds):
    assert delayed_seeds(range(seeds), RULES_VERSION) == []


def test_rules_9_delay_some_of_these_workloads():
    assert delayed_seeds(range(4), RULES_9)
