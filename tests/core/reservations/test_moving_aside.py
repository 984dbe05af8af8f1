"""Unopened reservations move aside for one that needs their node."""

from raftalloc.core.model.commands import CRITICAL, IN, LOW, Constraint
from raftalloc.core.model.events import ReservationMade, ReservationMoved
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.rejections import NO_CAPACITY
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries
from tests.core.support.commands import allocate, code_of, node, provider, reserve
from tests.core.support.harness import DAY, HOUR, Harness


def tomorrow(on="", **settings):
    constraints = (Constraint("node_id", IN, tuple(on.split())),) if on else ()
    return reserve(**{"start_ms": DAY, "duration_ms": HOUR, "constraints": constraints, **settings})


def nodes(count):
    return [node(f"n{number}", cpu=8) for number in range(count)]


def places(harness):
    return [each.event.node_id for each in harness.state.reservations.by_id.values()]


def test_a_booking_moves_and_keeps_its_window():
    harness = Harness(*nodes(2))
    small = harness.submit(tomorrow(cpu=4)).subject
    assert harness.submit(tomorrow("n0", cpu=8, priority=LOW)).status == DONE
    assert harness.values(ReservationMoved, "reservation_id") == [small]
    assert places(harness) == ["n1", "n0"]
    assert harness.advance_and_submit(DAY, allocate(cpu=4, reservation_id=small)).status == GRANTED


def test_rules_4_move_nothing():
    harness = Harness(*nodes(2), tomorrow(cpu=4), rules=RULES_4)
    assert code_of(harness.submit(tomorrow("n0", cpu=8))) == NO_CAPACITY


def test_only_the_bookings_in_the_way_move():
    harness = Harness(*nodes(2), tomorrow(cpu=2), tomorrow(cpu=4))
    harness.submit(tomorrow("n0", cpu=6))
    assert places(harness) == ["n0", "n1", "n0"]


def test_nothing_moves_unless_all_fit():
    harness = Harness(*nodes(2), tomorrow(cpu=4), tomorrow(cpu=4), tomorrow("n1", cpu=4))
    assert code_of(harness.submit(tomorrow("n0", cpu=8, priority=CRITICAL))) == NO_CAPACITY
    assert not harness.events(ReservationMoved)


def test_another_node_is_tried_if_a_booking_cannot_move():
    harness = Harness(*nodes(3), tomorrow("n0", cpu=4), tomorrow("n1 n2", cpu=5))
    harness.submit(tomorrow("n0 n1", cpu=8))
    assert places(harness) == ["n0", "n2", "n1"]


def test_an_open_reservation_stays():
    harness = Harness(*nodes(2), reserve(cpu=4, start_ms=0, duration_ms=2 * DAY))
    assert code_of(harness.submit(tomorrow("n0", cpu=8))) == NO_CAPACITY


def test_the_nodes_of_one_reservation_stay_apart():
    harness = Harness(*nodes(4), tomorrow(cpu=2, nodes=2))
    harness.submit(tomorrow("n0 n1", nodes=2))
    assert places(harness) == ["n2", "n3", "n0", "n1"]


def test_a_booking_changes_its_gpu_on_the_same_node():
    harness = Harness(node("n0", ("A100", "T4")), tomorrow(gpu=1000))
    harness.submit(tomorrow(gpu=1000, gpu_models=("A100",)))
    assert harness.values(ReservationMoved, "devices") == [(("1", 1000),)]


def test_a_provider_is_not_overbooked_by_a_booking_that_changes_its_node():
    harness = Harness(*nodes(2), provider("db", db_connections=10))
    harness.submit(tomorrow(cpu=4, db_connections=5), tomorrow(db_connections=5))
    assert code_of(harness.submit(tomorrow("n0", cpu=8, db_connections=5))) == NO_CAPACITY


def test_a_booking_does_not_move_ahead_of_a_waiting_request():
    on_n1 = (Constraint("node_id", IN, ("n1",)),)
    harness = Harness(*nodes(2), tomorrow(cpu=4, priority=LOW))
    harness.submit(allocate(cpu=8, duration_ms=HOUR, constraints=on_n1))
    harness.submit(
        allocate(cpu=8, duration_ms=DAY, wait_ms=DAY, constraints=on_n1, priority=CRITICAL)
    )
    assert code_of(harness.submit(tomorrow("n0", cpu=8, priority=CRITICAL))) == NO_CAPACITY


def test_an_earliest_window_and_an_occurrence_move_bookings_too():
    harness = Harness(*nodes(2), tomorrow(cpu=4), tomorrow(cpu=4, start_ms=2 * DAY))
    harness.submit(tomorrow("n0", cpu=8, earliest=True))
    series = harness.submit(tomorrow("n0", cpu=8, start_ms=0, cron="0 0 * * *")).subject
    harness.submit(ExtendSeries(series, (2 * DAY,)))
    assert harness.values(ReservationMade, "start_ms") == [DAY, 2 * DAY] * 2
    assert places(harness) == ["n1", "n1", "n0", "n0"]
