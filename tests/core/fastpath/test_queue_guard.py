"""The paths agree while requests are pending, whatever blocks them."""

import pytest

from raftalloc.core.fastpath.runner import BUCKETS_PER_SETUP, MOVING_QUEUE_MS
from raftalloc.core.model import commands
from raftalloc.core.model.events import Granted, Promised, Unpromised
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.scheduler import admission
from tests.core.fastpath.support import events_of, large, nodes_of, random_batch
from tests.core.support.commands import allocate, node, quota, vector
from tests.core.support.harness import Harness
from tests.core.support.replicas import FastPathReplica
from tests.core.support.walk import TYPES, Walk
from tools.support.choices import RandomSource, SeededRandom


def over_quota(walk: Walk, rng: RandomSource) -> None:
    """Queue a request of a team that has exhausted its quota."""
    name = rng.choice(TYPES)
    walk.submit(rng, commands.SetQuota(name, "", vector({"cpu": 10})))
    walk.submit(rng, allocate(name, cpu=30, wait_ms=600_000))


def count_batched_beside_a_queue(seed, order):
    walk, rng = Walk(), SeededRandom(seed)
    walk.setup(rng)
    walk.submit(rng, commands.SetQueue(order=order))
    between = (
        large,
        over_quota,
        Walk.change_fleet,
        Walk.advance,
        Walk.advance_to_deadline,
        Walk.change_allocation,
        Walk.burst,
    )
    beside = 0
    for _ in range(40):
        before, pending = walk.harness.replicas.batched, walk.harness.state.pending_count()
        random_batch(walk, rng)
        if pending:
            beside += walk.harness.replicas.batched - before
        if rng.choice((True, False)):
            rng.choice(between)(walk, rng)
            walk.flush()
    return beside


@pytest.mark.heavy
@pytest.mark.parametrize("order", [commands.FIFO, commands.PRIORITY_WITH_FAIRSHARE])
def test_commands_are_batched_while_requests_are_pending(order):
    # The count of one walk varies from about 35 to 230 with its seed, so check the mean.
    counts = [count_batched_beside_a_queue(seed, order) for seed in (7, 8, 9)]
    assert sum(counts) / len(counts) > 40


@pytest.fixture
def harness() -> Harness:
    return Harness(replicas=FastPathReplica)


def release(outcome, agent="a"):
    return commands.Release(outcome.subject, outcome.token, agent)


def classify_pending(harness, at_ms):
    """Release once, so that new pending requests get a cached blocker and batching resumes."""
    node_id = f"spare{at_ms}"
    first = allocate(
        "s", disk=1, priority=commands.CRITICAL
    )  # It overtakes nothing, so plans nothing.
    held = harness.apply(at_ms, [node(node_id, disk=1), first]).outcomes[1]
    harness.apply(at_ms, [release(held, "s")])
    assert not harness.replicas.fast.queue.buckets.unknown().any()


def test_released_quota_starts_the_pending_request(harness):
    held = harness.apply(
        1, [node("n1", cpu=100), quota("few", cpu=2), *[allocate("few", cpu=1)] * 2]
    ).outcomes[2:]
    harness.apply(2, [allocate("few", cpu=1, wait_ms=1000)])
    between = [allocate("b", cpu=1)] * 5
    applied = harness.apply(3, [*between, release(held[0], "few"), *between])
    assert len(events_of(applied, Granted)) == 11
    assert harness.replicas.fast.pending_count() == 0


def test_batch_leaves_planned_capacity_free(harness):
    """Best fit would otherwise choose the fuller node."""
    running = [allocate(cpu=4, duration_ms=1000)]
    harness.apply(
        1, [node("n1", cpu=10), *running, node("n2", cpu=8), allocate(cpu=10, wait_ms=9000)]
    )
    planned = harness.apply(2, [allocate(cpu=1)])
    assert events_of(planned, Promised)
    classify_pending(harness, 2)
    granted = events_of(harness.apply(3, [allocate(cpu=1)] * 6), Granted)
    assert {event.node_id for event in granted} == {"n2"}
    harness.apply(1001, [])
    assert harness.replicas.fast.pending_count() == 0


def planned(harness, *pending):
    """Plan a start on n1, where 4 of 10 cores are freed at time 1000. n2 is too small. Both have 6 free."""
    running = allocate("x", cpu=4, duration_ms=999)
    fleet = [node("n1", cpu=10), running, node("n2", cpu=6), node("n3", disk=9)]
    harness.apply(1, [*fleet, *pending])
    made = harness.apply(2, [allocate("a", cpu=1, duration_ms=1)])
    assert len(events_of(made, Promised)) == len(pending)
    harness.apply(2, [release(made.outcomes[0])])
    classify_pending(harness, 2)


def test_batch_uses_capacity_outside_the_plan(harness):
    """Work that ends before the planned start does not count against it."""
    planned(harness, allocate("a", cpu=7, wait_ms=9000))
    short, long = allocate("a", cpu=1, duration_ms=500), allocate("a", cpu=1)
    assert nodes_of(harness.apply(3, [short, short, *[long] * 6])) == ["n1"] * 5 + ["n2"] * 3


def test_request_ranked_ahead_ignores_the_plan(harness):
    planned(harness, allocate("a", cpu=7, wait_ms=9000))
    urgent = allocate("a", cpu=1, priority=commands.CRITICAL)
    assert nodes_of(harness.apply(3, [urgent] * 5)) == ["n1"] * 5


def test_consecutive_plans_are_not_summed(harness):
    first = allocate("a", cpu=7, duration_ms=500, wait_ms=9000)
    planned(harness, first, allocate("a", cpu=8, wait_ms=9000))
    assert nodes_of(harness.apply(3, [allocate("a", cpu=1)] * 4)) == ["n1"] * 2 + ["n2"] * 2


def test_first_grant_with_an_end_triggers_planning(harness):
    labelled = PlacementSpec(labels=(("team", "red"),))
    harness.apply(
        1, [node("n1", cpu=10), allocate(cpu=1), allocate(cpu=10, wait_ms=9000, terms=labelled)]
    )
    classify_pending(harness, 2)
    batch = [allocate(cpu=1), allocate(cpu=1, duration_ms=500), *[allocate(cpu=1)] * 3]
    assert events_of(harness.apply(2, batch), Unpromised)


def test_release_of_an_open_ended_allocation_triggers_planning(harness):
    running = [allocate(cpu=4), allocate(cpu=3, duration_ms=1000)]
    endless = harness.apply(1, [node("n1", cpu=10), *running]).outcomes[1]
    harness.apply(2, [allocate(cpu=10, wait_ms=9000)])
    assert not events_of(harness.apply(3, [allocate(cpu=1, duration_ms=500)]), Promised)
    classify_pending(harness, 3)
    batch = [
        allocate(cpu=1, duration_ms=500),
        release(endless),
        *[allocate(cpu=1, duration_ms=500)] * 3,
    ]
    assert events_of(harness.apply(4, batch), Promised)


def test_tenant_overtaken_by_fair_share_loses_plan_protection(harness):
    """Its planned start no longer blocks the others."""
    calls = node("p1", provider=True, api_quota=1000)
    harness.apply(
        1,
        [
            calls,
            node("n1", cpu=10),
            allocate("x", cpu=4, duration_ms=1000),
            allocate("b", api_quota=100),
        ],
    )
    harness.apply(2, [allocate("a", cpu=10, wait_ms=9000)])
    harness.apply(3, [allocate("b", cpu=5, wait_ms=9000)])
    assert harness.replicas.fast.pending_count() == 2
    classify_pending(harness, 4)
    harness.apply(4, [allocate("a", api_quota=50, priority=commands.CRITICAL)] * 6)
    assert harness.replicas.fast.pending_count() == 1


def test_unexamined_pending_request_is_not_overtaken(harness, monkeypatch):
    monkeypatch.setattr(admission, "ADMITTED_MAX", 2)
    held = harness.apply(1, [node("n1", cpu=10), allocate(cpu=10)]).outcomes[1]
    harness.apply(2, [allocate("b", cpu=1, wait_ms=1000)] * 9)
    harness.apply(3, [release(held), *[allocate("c", cpu=1)] * 6])
    assert harness.replicas.fast.live_count() == 10


@pytest.mark.parametrize("releases", [False, True])
def test_start_is_planned_once_fair_share_reorders_the_tenants(harness, releases):
    """Until then the new requests rank first, so no plan is needed."""
    fleet = [node("n1", cpu=10, memory=100), allocate("x", cpu=4, duration_ms=1000)]
    held = harness.apply(1, [*fleet, allocate("large", memory=10)]).outcomes[-1]
    harness.apply(2, [allocate("large", cpu=10, memory=1, wait_ms=9000)])
    classify_pending(harness, 2)
    batch = [allocate("small", memory=1 if releases else 3)] * 3
    assert not events_of(harness.apply(3, batch), Promised)
    batch = [release(held, "large"), *batch] if releases else batch
    assert events_of(harness.apply(4, batch), Promised)


@pytest.mark.parametrize(("delay_ms", "batched"), [(1, 0), (MOVING_QUEUE_MS, 3)])
def test_deep_queue_that_moves_skips_the_kernel(harness, delay_ms, batched):
    harness.apply(1, [node("n1", cpu=1_000, memory=100), allocate("a", cpu=1_000)])
    sizes = range(1, 2 * BUCKETS_PER_SETUP + 2)
    queued = harness.apply(2, [allocate("b", cpu=size, wait_ms=9000) for size in sizes])
    harness.apply(2, [commands.Cancel(queued.outcomes[0].subject, "b")])
    classify_pending(harness, 2)
    harness.apply(2 + delay_ms, [allocate("a", memory=1, priority=commands.CRITICAL)] * 3)
    assert harness.replicas.last_batched == batched


@pytest.mark.parametrize(("requests", "batched"), [(2, 0), (3, 3)])
def test_deep_queue_sends_only_long_runs_to_the_fast_path(harness, requests, batched):
    harness.apply(1, [node("n1", cpu=1_000, memory=100), allocate("a", cpu=1_000)])
    sizes = range(1, 2 * BUCKETS_PER_SETUP + 1)
    harness.apply(2, [allocate("b", cpu=size, wait_ms=9000) for size in sizes])
    classify_pending(harness, 2)
    harness.apply(3, [allocate("a", memory=1, priority=commands.CRITICAL)] * requests)
    assert harness.replicas.last_batched == batched
