"""Work ends for a reservation only if that needs its place, and then with notice."""

from dataclasses import replace

import pytest

from raftalloc.core.model.commands import (
    HIGH,
    LOW,
    CancelReservation,
    Cordon,
    Drain,
    Migrate,
    Renew,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import (
    Detached,
    Ended,
    Granted,
    Preempting,
    PromiseDropped,
    Queued,
    Spared,
)
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query import views
from tests.core.support.commands import allocate, node, provider, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness

N1 = node("n1", cpu=8)
START = 5 * HOUR
END = START + HOUR
GRACE = 30 * SECOND
REQUEUE = {"wait_ms": DAY, "requeue": True}


def book(start_ms=START, duration_ms=HOUR, **settings):
    return reserve("owner", start_ms=start_ms, duration_ms=duration_ms, **settings)


def end_of(harness, allocation_id):
    return views.allocation(harness.state, allocation_id).ends_ms


def notices(harness):
    return [(at_ms, each.allocation_id) for at_ms, each in harness.timed_events(Preempting)]


def ends(harness):
    return [(at_ms, each.allocation_id, each.reason) for at_ms, each in harness.timed_events(Ended)]


# Imposed ends


@pytest.mark.parametrize(
    ("supplier", "amounts"),
    [
        (N1, {"cpu": 8}),
        (node("n1", ("A", "A")), {"gpu": 1000}),
        (provider("db", db_connections=8), {"db_connections": 8}),
    ],
)
def test_cancelling_a_reservation_lifts_the_end(supplier, amounts):
    whole = {"gpu": 2000} if "gpu" in amounts else amounts
    harness = Harness(supplier, book(**whole), allocate(**amounts), oracle=True)
    assert end_of(harness, 2) == START
    harness.submit(CancelReservation(1))
    assert end_of(harness, 2) == 0
    harness.advance(DAY)
    assert ends(harness) == []


def test_rules_4_keep_the_end():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1), CancelReservation(1), rules=RULES_4)
    harness.advance(DAY)
    assert ends(harness) == [(START, 2, "DURATION_ENDED")]


def test_end_moves_to_the_next_reservation_in_the_way():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1), book(DAY, cpu=7), book(2 * DAY, cpu=8))
    harness.submit(CancelReservation(1))
    assert end_of(harness, 2) == 2 * DAY


def test_end_is_lifted_when_the_reservation_moves_to_another_node():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1), node("n2", cpu=8), oracle=True)
    harness.submit(Drain("n1", 0))
    assert end_of(harness, 2) == 0


def test_end_comes_with_notice_and_requeue_although_preemption_is_off():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1, protected=True, **REQUEUE), oracle=True)
    harness.advance_to(START)
    assert notices(harness) == [(START - GRACE, 2)]
    assert ends(harness) == [(START, 2, "PREEMPTED")]
    assert harness.values(Queued, "again_of") == [2]
    assert harness.submit(allocate("owner", cpu=8, reservation_id=1)).status == GRANTED


def test_only_the_lowest_work_in_the_way_ends():
    harness = Harness(N1, book(cpu=6), allocate(cpu=2), oracle=True)
    harness.submit(allocate(cpu=2, priority=LOW), allocate(cpu=2, priority=HIGH))
    harness.release(2)
    harness.advance(DAY)
    assert notices(harness) == [(START - GRACE, 3)]
    assert end_of(harness, 4) == 0


def test_release_during_the_grace_period_spares_a_victim():
    harness = Harness(N1, book(cpu=6), allocate(cpu=2), allocate(cpu=2), oracle=True)
    harness.advance_to(START - SECOND)
    harness.release(2)
    harness.advance(DAY)
    assert harness.values(Spared, "allocation_id") == [3]
    assert end_of(harness, 3) == 0


def test_cancelling_during_the_grace_period_spares_the_victim():
    harness = Harness(N1, book(cpu=8), allocate(cpu=2), oracle=True)
    harness.advance_and_submit(START - SECOND, CancelReservation(1))
    harness.advance(DAY)
    assert harness.values(Spared, "allocation_id") == [2]
    assert ends(harness) == []


def test_end_imposed_for_quota_follows_the_quota():
    booking = reserve("a", start_ms=START, duration_ms=HOUR, cpu=6)
    harness = Harness(N1, node("n2", cpu=16), quota("a", cpu=8), booking, oracle=True)
    harness.submit(*[allocate(cpu=2)] * 3)
    assert harness.values(Granted, "ends_ms") == [0, START, START]
    harness.release(2)
    harness.advance(DAY)
    assert notices(harness) == [(START - GRACE, 4)]
    assert end_of(harness, 3) == 0


@pytest.mark.parametrize(("gang_min", "victims"), [(0, [3, 4, 5]), (2, [5])])
def test_gang_ends_as_a_whole_unless_it_can_shrink(gang_min, victims):
    gang = allocate(cpu=1, count=3, gang=True, terms=PlacementSpec(gang_min=gang_min))
    harness = Harness(N1, book(cpu=6), allocate(cpu=2), gang)
    harness.release(2)
    harness.advance(DAY)
    assert sorted(harness.values(Preempting, "allocation_id")) == victims


def test_lifting_restores_a_lease_that_the_end_had_cut_short():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1, lease_ttl_ms=DAY), oracle=True)
    harness.submit(CancelReservation(1))
    assert views.allocation(harness.state, 2).expires_ms == harness.now_ms + DAY


def test_outage_that_outlasts_the_window_ends_nothing():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1), oracle=True)
    harness.submit_at(DAY, Tick())
    assert end_of(harness, 2) == 0


def test_outage_that_ends_within_the_window_leaves_a_whole_grace_period():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1), oracle=True)
    harness.submit_at(START + MINUTE, Tick())
    harness.advance(DAY)
    assert ends(harness) == [(START + MINUTE + GRACE, 2, "PREEMPTED")]


def test_end_is_not_imposed_without_time_for_the_notice():
    harness = Harness(SetQueue(grace_ms=HOUR), N1, book(30 * MINUTE, cpu=8), oracle=True)
    assert harness.submit(allocate(cpu=1)).status != GRANTED


def test_zero_grace_period_ends_work_at_the_start():
    harness = Harness(SetQueue(grace_ms=0), N1, book(cpu=8), allocate(cpu=1), oracle=True)
    harness.advance(DAY)
    assert ends(harness) == [(START, 2, "PREEMPTED")]


@pytest.mark.parametrize(("options", "dropped"), [({"rules": 5}, [3]), ({"oracle": True}, [])])
def test_plan_does_not_keep_an_end_and_relies_on_it_only_under_rules_5(options, dropped):
    harness = Harness(N1, book(cpu=8), allocate(cpu=4), **options)
    harness.submit(allocate("big", cpu=8, priority=HIGH, duration_ms=HOUR, wait_ms=DAY))
    harness.submit(allocate(cpu=1, duration_ms=HOUR))
    harness.submit(CancelReservation(1))
    assert end_of(harness, 2) == 0
    assert harness.values(PromiseDropped, "request_id") == dropped


def test_migration_away_from_the_reservation_lifts_the_end():
    harness = Harness(N1, book(cpu=8), allocate(cpu=1), node("n2", cpu=4), Cordon("n1"))
    harness.submit(Migrate(2))
    harness.release(2)
    assert end_of(harness, 3) == 0


def test_extension_that_fits_withdraws_the_notice():
    harness = Harness(N1, book(cpu=6), allocate(cpu=2), allocate(cpu=2))
    harness.advance_to(START - SECOND)
    harness.release(2)
    harness.submit(Renew(3, 2, "a", extension_ms=MINUTE))
    harness.advance(DAY)
    assert end_of(harness, 3) == 0


def test_batched_grants_and_releases_keep_track_of_imposed_ends():
    harness = Harness(node("n1", cpu=64), book(cpu=64), allocate(cpu=1))
    harness.submit(*[allocate(cpu=1)] * 40)
    harness.release(*range(2, 32))
    harness.submit(*[allocate(cpu=1, duration_ms=START - 1000)] * 30)
    harness.advance_to(START)
    assert sorted(harness.values(Preempting, "allocation_id")) == list(range(32, 43))


# Draws that did not name their reservation


def shared(duration_ms=END, **settings):
    return book(0, duration_ms and duration_ms - 1000, shared_with=("a",), **settings)


def test_unnamed_draw_outlives_the_window_under_its_own_quota():
    harness = Harness(node("n1", cpu=64), shared(cpu=8), allocate(cpu=1))
    assert harness.values(Granted, "reservation_id") == [1]
    harness.advance(DAY)
    assert harness.values(Detached, "allocation_id") == [2]
    assert end_of(harness, 2) == 0
    quotas = harness.state.quotas
    assert quotas.used[quotas.row("a"), harness.state.kinds.column("cpu")] == 1


@pytest.mark.parametrize("window_ms", [END, 0], ids=["window", "standing"])
@pytest.mark.parametrize("duration_ms", [0, HOUR])
def test_unnamed_draw_outlives_a_cancellation(window_ms, duration_ms):
    harness = Harness(N1, shared(window_ms, cpu=8), allocate(cpu=1, duration_ms=duration_ms))
    harness.submit(CancelReservation(1))
    assert end_of(harness, 2) == (duration_ms and 1000 + duration_ms)


@pytest.mark.parametrize(("left_ms", "count"), [(GRACE + 1, 1), (GRACE, 0)])
def test_unnamed_draw_is_granted_only_with_time_for_a_notice(left_ms, count):
    harness = Harness(N1, shared(cpu=8), quota("a", cpu=1))
    harness.advance_to(END - left_ms)
    harness.submit(allocate(cpu=2))
    harness.advance(DAY)
    assert [at_ms for at_ms, _ in notices(harness)] == [END - GRACE] * count
    assert len(harness.events(Granted)) == count


def test_end_is_no_longer_imposed_once_it_reaches_the_duration():
    booking = shared(cpu=8, name="r")
    harness = Harness(N1, booking)
    draw = harness.submit(allocate(cpu=1, duration_ms=2 * HOUR)).subject
    harness.submit(replace(booking, duration_ms=HOUR))
    assert views.allocation(harness.state, draw).end_imposed
    harness.submit(booking)
    assert end_of(harness, draw) == 1000 + 2 * HOUR
    assert not views.allocation(harness.state, draw).end_imposed


def test_leases_expire_alike_in_a_batch_while_a_review_is_due():
    harness = Harness(node("n1", cpu=64), book(cpu=64), allocate(cpu=1))
    harness.submit(*[allocate(cpu=1, lease_ttl_ms=START - GRACE)] * 40)
    harness.apply(START - GRACE + 1000, [Tick()])
    assert harness.values(Preempting, "allocation_id") == [2]


def test_named_draw_ends_with_its_reservation():
    harness = Harness(N1, shared(cpu=8), allocate(cpu=1, reservation_id=1))
    harness.advance(DAY)
    assert ends(harness) == [(END, 2, "RESERVATION_ENDED")]


@pytest.mark.parametrize(
    "obstacle", [quota("a", cpu=2), book(END, cpu=6)], ids=["quota", "next reservation"]
)
def test_unnamed_draw_that_cannot_continue_is_preempted_with_notice(obstacle):
    harness = Harness(N1, shared(cpu=8), *[allocate(cpu=2, **REQUEUE)] * 2, obstacle)
    harness.advance_to(END)
    assert notices(harness) == [(END - GRACE, 3)]
    assert ends(harness) == [(END, 3, "PREEMPTED")]
    assert harness.values(Queued, "again_of") == [3]
    assert end_of(harness, 2) == 0


def test_quota_that_frees_during_the_grace_period_spares_an_unnamed_draw():
    harness = Harness(N1, shared(cpu=8), *[allocate(cpu=2)] * 2, quota("a", cpu=2))
    harness.advance_to(END - SECOND)
    harness.release(2)
    harness.advance(DAY)
    assert end_of(harness, 3) == 0


def test_gang_across_reserved_nodes_is_requeued_whole_if_its_quota_is_too_small():
    gang = allocate(cpu=8, count=2, gang=True, **REQUEUE)
    harness = Harness(N1, node("n2", cpu=8), shared(cpu=8, nodes=2), gang, quota("a", cpu=8))
    harness.advance_to(END)
    assert harness.events(Detached) == []
    assert harness.values(Queued, "count") == [2]
