"""A predicted draw respects the starts that submitting it would plan."""

from dataclasses import replace

import pytest

from raftalloc.core.model.records import DRAW, FITS_NOW, GRANTED
from raftalloc.core.query.explanation.explain import explain
from raftalloc.server.convert.explain import for_request
from tests.core.support.commands import allocate, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

short_and_long = pytest.mark.parametrize(
    ("duration_ms", "starts"), [(MINUTE, True), (2 * HOUR, False)]
)


def behind_an_unplanned_request(**terms):
    """Reserve all CPU, and queue a request that can have all memory in an hour."""
    harness = Harness(node("n", cpu=4, memory=4), quota("a"))
    harness.submit(reserve("owner", cpu=4, start_ms=0, duration_ms=DAY, **terms))
    harness.submit(allocate(memory=1, duration_ms=HOUR))
    harness.submit(allocate(memory=4, wait_ms=DAY))
    assert not harness.state.has_plans
    return harness


@short_and_long
def test_named_draw(duration_ms, starts):
    harness = behind_an_unplanned_request()
    request = allocate(cpu=1, memory=1, duration_ms=duration_ms)
    changes = for_request(harness.state, request, "local", 0).changes
    assert (DRAW in [each.what for each in changes]) == starts
    draw = replace(request, reservation_id=1)
    assert (explain(harness.state, draw).verdict == FITS_NOW) == starts
    assert (harness.submit(draw).status == GRANTED) == starts


@short_and_long
def test_shared_draw(duration_ms, starts):
    harness = behind_an_unplanned_request(shared_with=("a",))
    request = allocate(cpu=1, memory=1, duration_ms=duration_ms)
    assert (explain(harness.state, request).verdict == FITS_NOW) == starts
    assert (harness.submit(request).status == GRANTED) == starts


def test_shared_draw_uses_the_next_reservation_if_a_plan_blocks_the_first():
    harness = behind_an_unplanned_request(shared_with=("a",))
    harness.submit(node("second", cpu=4, memory=1))
    harness.submit(reserve("owner", cpu=4, start_ms=0, duration_ms=2 * DAY, shared_with=("a",)))
    request = allocate(cpu=1, memory=1, duration_ms=2 * HOUR)
    assert explain(harness.state, request).chosen == "second"
    assert harness.submit(request).status == GRANTED
