"""A maintenance window takes a node out of service, and harms nothing before it must."""

import pytest

from raftalloc.core.model.commands import (
    ALL_NODES,
    CRITICAL,
    LOW,
    LOWER_PRIORITY,
    CancelReservation,
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    RemoveNode,
    SetQueue,
    TakeLead,
    Uncordon,
)
from raftalloc.core.model.events import (
    CORDONED,
    LOST,
    MAINTENANCE,
    MIGRATED,
    PREEMPTED,
    READY,
    Ended,
    Granted,
    Migrating,
    NodeContactChanged,
    Preempting,
    Queued,
    ReservationAtRisk,
    ReservationMoved,
)
from raftalloc.core.model.records import DONE, GRANTED, REJECTED
from raftalloc.core.model.rejections import NO_CAPACITY, UNKNOWN_NODE, WINDOW_PAST
from raftalloc.core.query import reservations, views
from raftalloc.core.query.explanation import explain
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

START = DAY
END = START + 4 * HOUR


def window(node_id="n0", **settings):
    return Drain(node_id, **{"moves": True, "start_ms": START, "duration_ms": 4 * HOUR, **settings})


def state_of(harness, node_id="n0"):
    return harness.state.fleet.states[harness.state.fleet.row(node_id)]


def one_node(*setup):
    return Harness(node("n0", cpu=8), *setup)


def test_the_node_runs_work_that_ends_in_time():
    harness = one_node(window())
    assert harness.submit(allocate(cpu=1, duration_ms=MINUTE)).status == GRANTED
    assert code_of(harness.submit(allocate(cpu=1, duration_ms=2 * DAY))) == NO_CAPACITY


def test_the_node_is_cordoned_during_the_window_and_serves_the_queue_afterwards():
    harness = one_node(window(), allocate(cpu=1, duration_ms=2 * DAY, wait_ms=7 * DAY))
    harness.advance_to(START)
    assert state_of(harness) == CORDONED
    harness.advance_to(END)
    assert state_of(harness) == READY
    assert [at_ms for at_ms, _ in harness.timed_events(Granted)] == [END]
    assert not harness.state.reservations.by_id


@pytest.mark.parametrize("is_older", [True, False])
def test_remaining_work_gets_a_notice_and_is_requeued_without_preemption(is_older):
    work = allocate(cpu=1, priority=CRITICAL, wait_ms=7 * DAY, requeue=True)
    harness = one_node(*([work, window()] if is_older else [window(), work]))
    harness.advance_to(END)
    grace_ms = harness.state.queue.settings.grace_ms
    assert [at_ms for at_ms, _ in harness.timed_events(Preempting)] == [START - grace_ms]
    assert [(at_ms, each.reason) for at_ms, each in harness.timed_events(Ended)] == [
        (START, PREEMPTED)
    ]
    assert len(harness.events(Queued)) == 1
    assert [at_ms for at_ms, _ in harness.timed_events(Granted)] == [1000, END]


def test_a_window_that_starts_now_leaves_a_whole_grace_period():
    harness = Harness(node("n0", ("T4",)), allocate(gpu=1000, protected=True), window(start_ms=0))
    assert state_of(harness) == CORDONED
    harness.advance(HOUR)
    grace_ms = harness.state.queue.settings.grace_ms
    assert [at_ms for at_ms, _ in harness.timed_events(Ended)] == [1000 + grace_ms]


def test_a_gang_is_preempted_as_a_whole():
    harness = one_node(node("n1", cpu=8), allocate(cpu=8, count=2, gang=True), window())
    harness.advance_to(START)
    assert harness.values(Ended, "reason") == [PREEMPTED] * 2


def test_remaining_work_migrates_shortly_before_the_start():
    harness = one_node(allocate(cpu=2), allocate(cpu=2, duration_ms=START - 2000))
    harness.submit(node("n1", cpu=8), window())
    harness.advance_to(START)
    assert [at_ms for at_ms, _ in harness.timed_events(Migrating)] == [START - 5 * MINUTE]
    assert harness.values(Ended, "reason")[-1] == MIGRATED
    assert [grant.node_id for grant in harness.live_grants()] == ["n1"]


def test_work_that_started_in_front_of_the_window_migrates_and_loses_its_end():
    harness = one_node(window(), allocate(cpu=2, lease_ttl_ms=2 * DAY), node("n1", cpu=8))
    harness.advance_to(END)
    assert harness.values(Ended, "reason") == [MIGRATED]
    assert not harness.events(Preempting)
    assert [grant.node_id for grant in harness.live_grants()] == ["n1"]


def test_a_distant_window_preempts_nothing_for_the_reservation_in_its_way():
    standing = reserve(cpu=8, priority=CRITICAL, start_ms=0, duration_ms=0)
    harness = one_node(SetQueue(preemption=LOWER_PRIORITY), standing, node("n1", cpu=8))
    harness.submit(allocate("b", cpu=8, priority=LOW, duration_ms=2 * HOUR), window())
    assert reservations.unserved_from_ms(harness.state) == {1: START}
    harness.advance_to(4 * HOUR)
    assert not harness.events(Preempting)
    assert harness.values(ReservationMoved, "node_id") == ["n1"]


def test_the_loss_of_a_node_is_recorded_again_when_its_window_opens():
    harness = one_node(window(), MarkLost("n0"))
    harness.advance_to(START)
    assert harness.values(NodeContactChanged, "lost") == [True]


def test_in_place_preempts_instead_of_migrating():
    harness = one_node(allocate(cpu=2), node("n1", cpu=8), window(moves=False))
    harness.advance_to(START)
    assert harness.values(Ended, "reason") == [PREEMPTED]


def test_work_leaves_a_provider_for_another():
    harness = one_node(provider("db0", db_connections=4), allocate(db_connections=1))
    harness.submit(provider("db1", db_connections=4), window("db0"))
    harness.advance_to(START)
    assert [grant.suppliers for grant in harness.live_grants()] == [("db1",)]


@pytest.mark.parametrize("before_ms", [HOUR, 2 * MINUTE, 1000])
def test_cancelling_a_window_ends_no_work(before_ms):
    harness = one_node(allocate(cpu=2), allocate(cpu=5), node("n1", cpu=2))
    window_id = harness.submit(window()).subject
    harness.submit(allocate(cpu=1))
    originals = harness.live_grants()
    harness.advance_and_submit(START - before_ms, CancelReservation(window_id))
    harness.advance_to(END)
    assert harness.live_grants() == originals


@pytest.mark.parametrize("by_id", [True, False])
def test_cancelling_an_open_window_returns_the_node(by_id):
    harness = one_node()
    window_id = harness.submit(window()).subject
    harness.advance_and_submit(
        START + HOUR, CancelReservation(window_id) if by_id else Uncordon("n0")
    )
    assert harness.submit(allocate(cpu=8)).status == GRANTED


@pytest.mark.parametrize("at_ms", [HOUR, START + HOUR])
def test_an_operators_cordon_outlasts_the_window(at_ms):
    harness = one_node(window())
    harness.advance_and_submit(at_ms, Cordon("n0"))
    harness.advance_to(END)
    assert state_of(harness) == CORDONED


def test_a_drain_during_the_window_does_not_break_it():
    harness = one_node(window())
    harness.advance_and_submit(START + HOUR, Drain("n0", START + 2 * HOUR, moves=True))
    harness.advance_to(END - 1)
    assert harness.state.reservations.maintenance_on("n0")


def test_a_node_that_restarts_during_the_window_is_lost_only_if_it_stays_away():
    harness = one_node(node("n1", cpu=8), window(), window("n1"))
    harness.advance_to(START)
    harness.submit(MarkLost("n0"), MarkLost("n1"), MarkReturned("n1"))
    assert state_of(harness) == CORDONED
    harness.advance_to(END)
    assert [state_of(harness, each) for each in ("n0", "n1")] == [LOST, READY]


def test_an_outage_does_not_prolong_the_window():
    harness = one_node(window())
    harness.advance_to(START)
    harness.submit_at(START + HOUR, TakeLead("r2", HOUR))
    harness.advance_to(END)
    assert state_of(harness) == READY


def test_a_booking_in_the_window_moves_and_later_ones_stay():
    during, after = (reserve(cpu=4, start_ms=at_ms, duration_ms=HOUR) for at_ms in (START, END))
    harness = one_node(during, after, node("n1", cpu=8), window())
    harness.advance_to(END)
    assert harness.values(ReservationMoved, "reservation_id") == [1]
    assert not harness.events(ReservationAtRisk)


def test_a_booking_that_fits_nowhere_is_at_risk_until_the_window_is_cancelled():
    harness = one_node(reserve(cpu=4, start_ms=START + HOUR, duration_ms=HOUR))
    window_id = harness.submit(window()).subject
    assert harness.values(ReservationAtRisk, "reason") == [MAINTENANCE]
    harness.submit(CancelReservation(window_id))
    assert not harness.state.reservations.at_risk


def test_a_standing_reservation_serves_until_the_window_and_after_it():
    harness = one_node(reserve(cpu=4, start_ms=0, duration_ms=0), window())
    assert reservations.reservation(harness.state, 1).risk_reason == MAINTENANCE
    draw = allocate(cpu=4, reservation_id=1)
    harness.submit(node("n0", cpu=8, attributes=(("kernel", "7"),)))
    assert harness.advance_and_submit(START - HOUR, draw).status == GRANTED
    harness.advance_to(END)
    assert [(at_ms, each.reason) for at_ms, each in harness.timed_events(Ended)] == [
        (START, PREEMPTED)
    ]
    assert harness.submit(draw).status == GRANTED


@pytest.mark.parametrize("how", [{"reservation_id": 1}, {}])
def test_a_draw_that_the_window_would_cut_waits_until_after_it(how):
    harness = one_node(reserve(cpu=8, start_ms=0, duration_ms=0, shared_with=("a",)), window())
    harness.submit(allocate(cpu=4, duration_ms=2 * DAY, wait_ms=7 * DAY, **how))
    harness.submit(allocate(cpu=4, duration_ms=HOUR, wait_ms=7 * DAY, **how))
    harness.advance_to(END)
    assert [at_ms for at_ms, _ in harness.timed_events(Granted)] == [1000, END]


def test_only_a_later_window_can_be_booked_on_a_node_under_maintenance():
    harness = one_node(window())
    harness.advance_to(START)
    during = reserve(nodes=ALL_NODES, start_ms=START + HOUR, duration_ms=HOUR)
    assert code_of(harness.submit(during)) == NO_CAPACITY
    assert harness.submit(reserve(cpu=8, start_ms=END, duration_ms=HOUR)).status == DONE


def test_the_window_takes_no_quota_and_cannot_be_drawn_from():
    harness = one_node(node("n1", cpu=8), quota("root", cpu=8))
    window_id = harness.submit(window()).subject
    first = harness.submit(allocate(cpu=8, duration_ms=2 * DAY))
    assert first.status == GRANTED
    harness.advance_to(START)
    harness.release(first.subject)
    assert harness.submit(allocate(cpu=1, reservation_id=window_id)).status == REJECTED
    assert harness.submit(allocate(cpu=8)).status == GRANTED


def test_the_window_grows_with_its_node():
    harness = one_node(window(), node("n0", ("T4",), cpu=16))
    assert code_of(harness.submit(allocate(gpu=1000, duration_ms=2 * DAY))) == NO_CAPACITY


def test_a_window_replaces_one_that_it_overlaps_and_a_repeat_changes_nothing():
    harness = one_node(window(), window(start_ms=2 * DAY))
    harness.advance_to(START + HOUR)
    longer = window(duration_ms=6 * HOUR)
    assert harness.submit(longer).subject == harness.submit(longer).subject
    harness.advance_to(END)
    (record,) = views.nodes(harness.state)
    assert record.state == CORDONED
    assert [times for _, *times, _ in record.maintenance] == [
        [START, START + 6 * HOUR],
        [2 * DAY, 2 * DAY + 4 * HOUR],
    ]


def test_removing_the_node_cancels_its_window():
    harness = one_node(window())
    assert harness.submit(RemoveNode("n0")).status == DONE
    assert not harness.state.reservations.by_id


def test_an_unknown_node_and_a_past_window_are_rejected():
    harness = one_node()
    assert code_of(harness.submit(window("other"))) == UNKNOWN_NODE
    assert code_of(harness.submit_at(END, window())) == WINDOW_PAST


def test_explain_names_the_window_before_and_during_it():
    harness = one_node(window())
    request = allocate(cpu=1, duration_ms=2 * DAY)
    before = explain.explain(harness.state, request).blockers
    assert (MAINTENANCE, "n0") in [(each.code, each.subject) for each in before]
    harness.advance_to(START)
    during = explain.explain(harness.state, request).blockers
    assert any("maintenance" in each.rule for each in during)
