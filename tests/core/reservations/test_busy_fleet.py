"""Reservations compete for a fleet that is busy with work that has no end."""

import pytest

from raftalloc.core.model.commands import ALL_NODES, CRITICAL, LOW, CancelReservation, Cordon
from raftalloc.core.model.events import (
    AWAITING_CAPACITY,
    Ended,
    Granted,
    ReservationAtRisk,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.rejections import NO_CAPACITY, RESERVATION_AT_RISK
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from tests.core.pools.harness import STARTUP, PoolHarness, elastic, waiting
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

DAILY = {"start_ms": 0, "cron": "0 2 * * *"}
TRIGGERED = {"start_ms": 0, "trigger": "go", "wait_ms": DAY}


def critical(**settings):
    return reserve(**{"priority": CRITICAL, "start_ms": 7 * DAY, "duration_ms": HOUR, **settings})


def busy_fleet():
    return Harness(
        node("a", cpu=8), node("b", cpu=8), waiting("low", cpu=2, count=500, priority=LOW)
    )


def turn_over(harness):
    """End the running leases one at a time, over ten minutes."""
    for lease in harness.live_grants():
        harness.advance(75_000)
        harness.release(lease.allocation_id)


def can_draw(harness, at_ms, reservation_id, **settings):
    harness.advance_to(at_ms - 1)  # Skipping the notices would be an outage, which delays the ends.
    return (
        harness.submit_at(at_ms, allocate(reservation_id=reservation_id, **settings)).status
        == GRANTED
    )


@pytest.mark.slow
def test_only_a_tentative_reservation_is_accepted_and_it_becomes_firm_without_idling():
    harness = busy_fleet()
    assert code_of(harness.submit(critical(cpu=4))) == NO_CAPACITY
    made = harness.submit(critical(cpu=4, tentative=True))
    assert harness.values(ReservationAtRisk, "reason") == [AWAITING_CAPACITY]
    harness.release(1)
    assert len(harness.live_grants()) == 8
    turn_over(harness)
    assert not harness.state.reservations.at_risk
    assert can_draw(harness, 7 * DAY, made.subject, cpu=4)


@pytest.mark.slow
@pytest.mark.parametrize("size", [{"cpu": 4}, {"nodes": 2}])
def test_an_occurrence_is_booked_before_its_window(size):
    harness = busy_fleet()
    series = harness.submit(critical(**size, **DAILY)).subject
    harness.submit(ExtendSeries(series, (5 * HOUR, DAY + 5 * HOUR)))
    assert not harness.state.waits.holds
    harness.advance_to(2 * HOUR)
    turn_over(harness)
    assert not harness.state.templates.by_id[series].unbooked
    assert len(harness.live_grants()) == 8
    assert can_draw(harness, 5 * HOUR, series, cpu=4)


def test_a_triggered_reservation_gets_the_next_releases():
    harness = busy_fleet()
    made = harness.submit(critical(cpu=4, **TRIGGERED), FireTrigger("go"))
    harness.release(1)
    harness.release(2)
    assert can_draw(harness, harness.now_ms, made.subject, cpu=4)


@pytest.mark.parametrize("form", [TRIGGERED, {"start_ms": 0, "tentative": True}])
def test_a_low_reservation_does_not_pass_a_higher_request(form):
    harness = Harness(node("a", cpu=8), allocate(cpu=8), waiting("next", cpu=8))
    harness.submit(critical(cpu=8, priority=LOW, **form), FireTrigger("go"))
    harness.release(1)
    assert harness.values(Granted, "agent_id") == ["a", "next"]


@pytest.mark.parametrize("cordon", [(), (Cordon("a"),)])
def test_short_leases_do_not_prevent_tentative_maintenance(cordon):
    leases = allocate(cpu=4, lease_ttl_ms=50_000), allocate(cpu=4, lease_ttl_ms=30_000)
    harness = Harness(node("a", cpu=4), node("b", cpu=8), node("c", cpu=9), *leases, *cordon)
    harness.submit(critical(nodes=ALL_NODES, tentative=True))
    harness.advance(2 * HOUR)
    booked = {
        each.event.node_id: each.event.demand for each in harness.state.reservations.by_id.values()
    }
    assert booked == {"a": (("cpu", 4),), "b": (("cpu", 8),), "c": (("cpu", 9),)}


def test_a_tentative_reservation_ends_no_work_and_is_not_sold_twice():
    window = critical(cpu=8, start_ms=MINUTE, duration_ms=MINUTE, tentative=True)
    harness = Harness(node("a", cpu=8), allocate(cpu=1), window)
    assert code_of(harness.submit(window)) == NO_CAPACITY
    assert (
        code_of(harness.submit_at(MINUTE, allocate(cpu=1, reservation_id=2))) == RESERVATION_AT_RISK
    )
    harness.advance(MINUTE)
    assert (harness.values(ReservationEnded, "reason"), harness.events(Ended)) == (["BROKEN"], [])


def test_cancelling_a_reservation_frees_its_hold():
    harness = Harness(
        node("a", cpu=8),
        allocate(cpu=1),
        critical(cpu=8, **TRIGGERED),
        FireTrigger("go"),
        waiting(cpu=1),
    )
    assert len(harness.live_grants()) == 1
    harness.submit(CancelReservation(2))
    assert len(harness.live_grants()) == 2


def test_an_unbooked_reservation_grows_a_pool():
    harness = PoolHarness(elastic("p"), critical(cpu=4000, **TRIGGERED), FireTrigger("go"))
    assert [harness.scale("p"), harness.scale("p")] == [1, 0]
    assert len(harness.events(ReservationMade)) == 1


@pytest.mark.parametrize(("max_nodes", "ends_ms"), [(10, 0), (1, HOUR)])
def test_a_series_ends_a_service_only_if_its_pool_cannot_grow(max_nodes, ends_ms):
    harness = PoolHarness(elastic("p", cpu=8000, max_nodes=max_nodes))
    series = harness.submit(reserve(cpu=8000, pool="p", duration_ms=HOUR, **DAILY)).subject
    harness.submit(ExtendSeries(series, (HOUR, DAY + HOUR)), waiting(cpu=2000, priority=CRITICAL))
    harness.scale("p")
    assert harness.values(Granted, "ends_ms") == [ends_ms]
    harness.now_ms = HOUR - STARTUP
    assert harness.scale("p") == (not ends_ms)
    harness.fire_timers(HOUR - 1)  # The notice must not come late.
    assert can_draw(harness, HOUR, series, cpu=8000)
