"""`explain` allows for the plans that submitting the request would replace."""

from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import Promised
from raftalloc.core.model.records import FITS_NOW
from raftalloc.core.query.explanation.explain import explain
from tests.core.support.commands import allocate, node
from tests.core.support.harness import DAY, HOUR, Harness


def test_capacity_of_a_replaced_plan_is_reported_as_available():
    harness = Harness(node("n1", cpu=4), node("n2", cpu=4), oracle=True)
    harness.submit(allocate(cpu=3, duration_ms=10 * HOUR), allocate(cpu=2, duration_ms=5 * HOUR))
    ends_early = harness.submit(allocate(cpu=2, duration_ms=20 * HOUR)).subject
    harness.submit(allocate(cpu=4, priority=CRITICAL, wait_ms=DAY))
    harness.submit(allocate(cpu=1, duration_ms=2 * HOUR))  # Passes it over, so it becomes overdue.
    harness.advance(2 * HOUR)
    harness.release(ends_early)

    explanation = explain(harness.state, allocate(cpu=1))
    harness.submit(allocate(cpu=1))

    assert harness.values(Promised, "nodes") == [("n1",), ("n2",)]
    assert harness.live_grants()[-1].node_id == "n1"
    assert (explanation.verdict, explanation.chosen) == (FITS_NOW, "n1")
