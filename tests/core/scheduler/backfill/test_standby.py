"""Higher priorities that refill a held node do not let a backlog starve the hold's request."""

import pytest

from raftalloc.core.model.commands import LOW, LOWER_PRIORITY, SetQueue
from raftalloc.core.model.events import Granted, Preempting, Promised
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.core.support.replicas import FastPathReplica


def run_backlog(*, kind="cpu", has_stream=True, is_replicated=False, **large):
    """Let a LOW request for a whole node wait beside a LOW backlog, and overlapping MEDIUM tasks."""
    cards, unit = (("A",) * 8, 1000) if kind == "gpu" else ((), 1)
    harness = Harness(
        *(node(name, cards, cpu=8) for name in "abc"),
        provider("db", db_connections=32),
        SetQueue(preemption=LOWER_PRIORITY),
        **({} if is_replicated else {"replicas": None}),
    )
    low = {"priority": LOW, "wait_ms": DAY}
    # A lease stands for an agent that releases after a time that it did not declare.
    backlog = allocate(lease_ttl_ms=3 * HOUR, db_connections=1, **low, **{kind: 4 * unit})
    medium = allocate("medium", agent_type="a", lease_ttl_ms=40 * MINUTE, **{kind: unit})
    for step in range(26):
        if step == 6:
            harness.submit(allocate("large", agent_type="a", **low, **{kind: 8 * unit}, **large))
        if has_stream and step >= 6:
            harness.submit(medium)
        harness.submit(backlog)
        harness.advance(30 * MINUTE)
    return harness


def waits(harness, agent):
    return [each.waited_ms for each in harness.events(Granted) if each.agent_id == agent]


@pytest.mark.parametrize(
    "fields",
    [
        {"db_connections": 8},
        pytest.param({"db_connections": 8, "is_replicated": True}, marks=pytest.mark.heavy),
        {"kind": "gpu", "duration_ms": HOUR},
    ],
)
def test_request_starts_although_its_held_node_never_empties(fields):
    harness = run_backlog(**fields)
    assert waits(harness, "large")
    assert waits(harness, "medium") == [0] * 20
    assert not harness.events(Preempting)


def test_hold_that_nothing_passes_keeps_one_node():
    harness = run_backlog(has_stream=False)
    assert set(harness.values(Promised, "standby_nodes")) == {()}


def test_batch_widens_a_hold_on_both_paths():
    nodes = (node(name, cpu=8) for name in "ab")
    harness = Harness(*nodes, SetQueue(preemption=LOWER_PRIORITY), replicas=FastPathReplica)
    harness.submit(allocate(cpu=5, count=2, priority=LOW))
    harness.submit(allocate(cpu=8, priority=LOW, wait_ms=DAY))
    harness.submit(allocate(cpu=1, priority=LOW))
    harness.advance(5 * HOUR)
    harness.submit(allocate(cpu=3))  # It fits only on the held node.
    harness.advance(MINUTE)
    harness.submit(*[allocate(cpu=1, priority=LOW)] * 2)
    assert len(harness.events(Promised)[-1].standby_nodes) == 1
    assert not harness.last_events(Granted)
