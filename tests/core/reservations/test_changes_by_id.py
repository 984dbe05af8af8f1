"""A reservation without a name is changed by its ID, as a named one is by its name."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import Origin
from raftalloc.core.model.events import Preempting
from raftalloc.core.model.rejections import NO_CAPACITY, UNKNOWN_RESERVATION, WRONG_OWNER
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import DAY, HOUR, Harness


def window(**settings):
    return reserve(**{"cpu": 4, "start_ms": HOUR, "duration_ms": HOUR, **settings})


def booked(harness, reservation_id):
    group = harness.state.reservations.resolve(reservation_id)
    return [(each.event.demand, each.event.start_ms, each.event.end_ms) for each in group]


@pytest.mark.parametrize("change", [{"cpu": 6}, {"start_ms": DAY}, {"nodes": 2}])
def test_changed_reservation_keeps_its_id_and_its_waiting_draw(change):
    harness = Harness(node("n0", cpu=8), node("n1", cpu=8))
    number = harness.submit(window()).subject
    harness.submit(allocate(cpu=1, reservation_id=number, wait_ms=2 * DAY))
    new = window(changed_id=number, **change)
    assert harness.submit(new).subject == number
    assert booked(harness, number) == [(new.demand, new.start_ms, new.start_ms + HOUR)] * new.nodes
    harness.advance_to(new.start_ms)
    assert len(harness.live_grants()) == 1
    harness.advance(DAY)
    assert harness.state.find_reservation(number) is None


@pytest.mark.parametrize("start_ms", [HOUR, HOUR + 1])
def test_change_that_does_not_fit_leaves_the_reservation(start_ms):
    harness = Harness(node("n0", cpu=8), window())
    number = harness.submit(window()).subject
    before = booked(harness, number)
    too_large = window(cpu=6, start_ms=start_ms, changed_id=number)
    assert code_of(harness.submit(too_large)) == NO_CAPACITY
    assert booked(harness, number) == before


def test_change_needs_the_owner_and_the_quota_of_the_reservation():
    harness = Harness(node("n0", cpu=8))
    change = window(cpu=6, changed_id=harness.submit(window()).subject)
    assert code_of(harness.submit(change, origin=Origin("other"))) == WRONG_OWNER
    assert code_of(harness.submit(replace(change, agent_type="b"))) == UNKNOWN_RESERVATION


def test_shortened_window_gives_its_draws_notice():
    harness = Harness(node("n0", cpu=8))
    number = harness.submit(window(duration_ms=DAY)).subject
    harness.advance_to(HOUR)
    draw = harness.submit(allocate(cpu=1, reservation_id=number)).subject
    harness.submit(window(changed_id=number))
    harness.advance_to(2 * HOUR - 1)
    assert harness.values(Preempting, "allocation_id") == [draw]
