"""A named reservation changes its size and end while it is in use."""

import pytest

from raftalloc.core.model.commands import CRITICAL, LOW, LOWER_PRIORITY, Renew, SetQueue
from raftalloc.core.model.events import (
    Detached,
    Ended,
    Preempting,
    ReservationChanged,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.rejections import (
    NO_CAPACITY,
    QUOTA_EXCEEDED,
    RESERVATION_EXHAUSTED,
    RESERVATION_IN_USE,
)
from raftalloc.core.model.rules import RULES_4
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

START = 1000


def named(**settings):
    defaults = {"name": "audit", "cpu": 8, "start_ms": START, "duration_ms": HOUR}
    return reserve(**{**defaults, **settings})


def draw(**settings):
    return allocate(**{"cpu": 4, "reservation": "audit", **settings})


def in_use(*setup, **settings):
    harness = Harness(node("n0", cpu=16, memory=16), *setup, named(), **settings)
    assert harness.submit(draw()).status == GRANTED
    harness.advance(10 * MINUTE)
    return harness


def end_times(harness):
    harness.advance_to(DAY)
    return [at_ms - START for at_ms, _ in harness.timed_events(Ended)]


@pytest.mark.parametrize("duration_ms", [20 * MINUTE, 3 * HOUR])
def test_a_draw_follows_the_new_end(duration_ms):
    harness = in_use()
    assert harness.submit(named(duration_ms=duration_ms)).status == DONE
    assert end_times(harness) == [duration_ms]
    assert len(harness.events(ReservationMade)) == 1


def test_rules_4_reject_the_change():
    assert code_of(in_use(rules=RULES_4).submit(named(cpu=12))) == RESERVATION_IN_USE


def test_a_draw_does_not_outlast_its_own_duration():
    harness = Harness(node("n0", cpu=16), named())
    harness.submit(draw(duration_ms=HOUR))
    harness.submit(named(duration_ms=30 * MINUTE))
    harness.submit(named(duration_ms=3 * HOUR))
    assert end_times(harness) == [HOUR]


def test_a_reservation_becomes_standing():
    harness = in_use()
    harness.submit(named(duration_ms=0))
    assert end_times(harness) == []


def test_a_start_of_now_counts_the_duration_from_now():
    harness = in_use()
    harness.submit(named(start_ms=harness.now_ms + 1000, workflow_id="restarted"))
    assert end_times(harness) == [70 * MINUTE + 1000]


def test_a_larger_reservation_serves_a_waiting_draw():
    harness = in_use()
    harness.submit(draw(cpu=8, wait_ms=HOUR))
    harness.submit(named(cpu=12))
    assert len(harness.live_grants()) == 2
    assert code_of(harness.submit(draw(cpu=1))) == RESERVATION_EXHAUSTED


def test_a_smaller_reservation_frees_capacity():
    harness = in_use()
    harness.submit(allocate("other", cpu=12, wait_ms=HOUR))
    harness.submit(named(cpu=4))
    assert len(harness.live_grants()) == 2


@pytest.mark.parametrize(
    "change", [{"cpu": 3}, {"priority": CRITICAL}, {"start_ms": HOUR}, {"shared_with": ("b",)}]
)
def test_a_change_that_would_end_a_draw_is_rejected(change):
    assert code_of(in_use().submit(named(**change))) == RESERVATION_IN_USE


@pytest.mark.parametrize(
    "change", [{"duration_ms": 3 * HOUR}, {"cpu": 12, "duration_ms": 2 * HOUR}]
)
def test_a_change_displaces_no_other_reservation(change):
    harness = in_use(reserve("b", cpu=12, start_ms=90 * MINUTE, duration_ms=HOUR))
    assert code_of(harness.submit(named(**change))) == NO_CAPACITY
    assert end_times(harness) == [HOUR]


def test_an_extension_needs_room_for_what_draws_took_from_the_fleet():
    harness = in_use(reserve("b", memory=12, start_ms=90 * MINUTE, duration_ms=HOUR))
    assert harness.submit(draw(cpu=1, memory=8)).status == GRANTED
    assert code_of(harness.submit(named(duration_ms=3 * HOUR))) == NO_CAPACITY


def test_the_quota_counts_only_what_is_added():
    harness = in_use(quota("a", cpu=12))
    assert harness.submit(named(cpu=12, duration_ms=2 * HOUR)).status == DONE
    assert code_of(harness.submit(named(cpu=13))) == QUOTA_EXCEEDED


def test_an_extension_takes_its_turn_but_a_reduction_does_not_wait():
    harness = in_use()
    harness.submit(allocate("urgent", cpu=16, priority=CRITICAL, duration_ms=HOUR, wait_ms=DAY))
    assert code_of(harness.submit(named(duration_ms=2 * HOUR))) == NO_CAPACITY
    assert harness.submit(named(cpu=6, duration_ms=50 * MINUTE)).status == DONE


def test_a_larger_reservation_preempts_lower_priorities():
    harness = in_use(SetQueue(preemption=LOWER_PRIORITY))
    victim = harness.submit(allocate("other", cpu=8, priority=LOW)).subject
    harness.submit(named(cpu=12))
    assert harness.values(Preempting, "allocation_id") == [victim]


def test_a_larger_open_reservation_does_not_count_on_preemption_for_its_quota():
    harness = in_use(SetQueue(preemption=LOWER_PRIORITY), node("n1", cpu=32), quota("a", cpu=16))
    harness.submit(allocate(cpu=8, priority=LOW))
    assert code_of(harness.submit(named(cpu=16))) == QUOTA_EXCEEDED


def test_a_rejected_change_keeps_the_added_nodes_in_the_reservation():
    harness = Harness(*(node(name, cpu=8) for name in "abc"), named())
    harness.submit(named(nodes=3), reserve("b", cpu=8, start_ms=2 * HOUR, duration_ms=HOUR))
    assert code_of(harness.submit(named(nodes=3, duration_ms=3 * HOUR))) == NO_CAPACITY
    assert harness.submit(draw(cpu=8, count=3, gang=True)).status == GRANTED


def test_a_shortened_window_takes_no_extension_from_an_unnamed_draw():
    harness = Harness(node("n0", cpu=16), named(shared_with=("b",)))
    held = harness.submit(allocate("b", cpu=4, duration_ms=10 * MINUTE))
    harness.submit(Renew(held.subject, held.token, "b", extension_ms=40 * MINUTE))
    shorter = named(shared_with=("b",), duration_ms=20 * MINUTE)
    assert code_of(harness.submit(shorter)) == RESERVATION_IN_USE


def test_kinds_and_gpus_are_added_beside_those_in_use():
    harness = Harness(node("n0", ("T4",) * 4, cpu=16), provider("db", db_connections=9))
    harness.submit(named(gpu=2000))
    first = harness.submit(draw(gpu=1000)).subject
    harness.submit(draw(gpu=1000))
    harness.release(first)
    harness.submit(named(gpu=1000))
    harness.submit(named(gpu=3000, db_connections=5))
    assert [list(dict(each)) for each in harness.values(ReservationChanged, "devices")] == [
        ["1"],
        ["0", "1", "2"],
    ]
    assert harness.submit(draw(gpu=2000, db_connections=5)).status == GRANTED


def test_nodes_are_added_and_removed():
    harness = in_use(node("n1", cpu=16))
    harness.submit(named(nodes=2))
    second = harness.submit(draw(cpu=8))
    assert second.status == GRANTED
    assert code_of(harness.submit(named())) == RESERVATION_IN_USE
    harness.release(second.subject)
    assert harness.submit(named()).status == DONE
    assert len(harness.events(ReservationEnded)) == 1
    assert len(harness.live_grants()) == 1


@pytest.mark.parametrize(("duration_ms", "ends"), [(50 * MINUTE, [50 * MINUTE]), (0, [])])
def test_an_unnamed_draw_outlives_a_shortened_window(duration_ms, ends):
    harness = Harness(node("n0", cpu=16), named(shared_with=("b",)))
    harness.submit(allocate("b", cpu=4, duration_ms=duration_ms))
    harness.submit(named(shared_with=("b",), duration_ms=20 * MINUTE))
    assert end_times(harness) == ends
    assert len(harness.events(Detached)) == 1


def test_a_reservation_without_draws_moves_if_it_does_not_fit_in_place():
    harness = Harness(node("small", cpu=8), node("large", cpu=16), named())
    harness.submit(named(cpu=12))
    assert harness.values(ReservationMade, "node_id") == ["small", "large"]
