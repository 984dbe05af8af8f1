"""A release is awaited if a pending request lacks something that it frees."""

import pytest

from raftalloc.service.leader.awaited import is_awaited
from tests.core.support.commands import allocate, node, provider, quota
from tests.core.support.harness import Harness

SHORTAGES = {
    "gpu": ([node("gpus", ("A100",), cpu=8)], {"cpu": 1, "gpu": 1000}),
    "provider": ([provider("db", db_connections=1)], {"cpu": 1, "db_connections": 1}),
    "quota": ([quota("team", cpu=1)], {"cpu": 1}),
}


def start_queue(shortage):
    """Return the harness, the holder of the scarce thing and an unrelated allocation."""
    setup, demand = SHORTAGES[shortage]
    harness = Harness()
    harness.submit(*setup)
    if shortage != "gpu":
        harness.submit(node("host", cpu=8, memory=8))
    holder = harness.submit(allocate("team", **demand)).subject
    unrelated = harness.submit(allocate("other", cpu=1)).subject
    harness.submit(allocate("team", wait_ms=60_000, **demand))
    harness.release(harness.submit(allocate("other", cpu=1)).subject)  # Records the blocker.
    assert len(harness.state.queue.requests) == 1
    return harness, holder, unrelated


@pytest.mark.parametrize("shortage", SHORTAGES)
def test_holder_of_the_scarce_thing_is_awaited(shortage):
    harness, holder, _ = start_queue(shortage)
    assert is_awaited(harness.state, holder)


@pytest.mark.parametrize("shortage", SHORTAGES)
def test_unrelated_allocation_on_the_same_node_is_not_awaited(shortage):
    harness, _, unrelated = start_queue(shortage)
    assert not is_awaited(harness.state, unrelated)


def test_any_allocation_is_awaited_until_the_blocker_of_a_request_is_known():
    harness, _, unrelated = start_queue("quota")
    harness.submit(allocate("team", cpu=1, memory=1, wait_ms=60_000))
    assert is_awaited(harness.state, unrelated)


def test_ended_allocation_is_not_awaited():
    harness, _, unrelated = start_queue("gpu")
    harness.release(unrelated)
    assert not is_awaited(harness.state, unrelated)


def test_each_of_several_allocations_that_block_a_large_request_is_awaited():
    harness = Harness()
    harness.submit(node("host", cpu=4))
    holders = [harness.submit(allocate(cpu=1)).subject for _ in range(4)]
    harness.submit(allocate(cpu=4, wait_ms=60_000))
    assert all(is_awaited(harness.state, holder) for holder in holders)
