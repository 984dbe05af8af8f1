"""Edge cases of the reservation guarantee, checked by the oracle."""

import pytest

from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.events import (
    Granted,
    ReservationEnded,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query import views
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    not_none,
    provider,
    quota,
    reserve,
)
from tests.core.support.harness import Harness

ON_N1 = (Constraint("is", commands.IN, ("n1",)),)
N1 = (("is", "n1"),)


@pytest.fixture
def harness():
    return Harness(oracle=True)


def test_moving_reservation_does_not_block_itself(harness):
    """It keeps its provider, whose booked capacity is its own."""
    harness.submit_at(
        1000, node("n1", cpu=8000), node("n2", cpu=8000), provider("p", api_quota=1000)
    )
    harness.submit_at(
        1000, reserve("r", cpu=6000, api_quota=800, start_ms=10_000, duration_ms=5000)
    )
    harness.submit_at(2000, commands.RemoveNode("n1", force=True))
    assert [m.suppliers for m in harness.last_events(ReservationMoved)] == [("p", "n2")]
    harness.submit_at(10_000, commands.Tick())
    assert len(harness.last_events(ReservationOpened)) == 1


def test_reservation_replaces_a_removed_gpu_on_the_same_node(harness):
    harness.submit_at(1000, node("n1", ("T4", "T4", "A100"), cpu=8000))
    harness.submit_at(
        1000, reserve("r", gpu=1000, start_ms=10_000, duration_ms=5000, gpu_models=("A100",))
    )
    harness.submit_at(1001, node("n1", ("T4", "A100"), cpu=8000))
    assert [m.devices for m in harness.last_events(ReservationMoved)] == [(("1", 1000),)]


def test_lowered_capacity_breaks_a_reservation_only_if_it_cannot_move(harness):
    harness.submit_at(1000, node("n1", cpu=8000), node("n2", cpu=6000))
    harness.submit_at(1000, reserve("r", cpu=6000, start_ms=10_000, duration_ms=5000))
    harness.submit_at(1001, node("n2", cpu=1000))
    assert [m.node_id for m in harness.last_events(ReservationMoved)] == ["n1"]
    harness.submit_at(11_000, reserve("s", cpu=2000, start_ms=12_000, duration_ms=500))
    harness.submit_at(11_001, node("n1", cpu=6000))
    harness.submit_at(12_500, commands.Tick())
    assert [e.reason for e in harness.last_events(ReservationEnded)] == [events.BROKEN]


def test_drain_deadline_ends_draws_but_keeps_reservations(harness):
    harness.submit_at(1000, node("n1", cpu=8000))
    harness.submit_at(1000, reserve("r", cpu=3000, start_ms=1000, duration_ms=5000))
    harness.submit_at(1000, reserve("s", cpu=3000, start_ms=4000, duration_ms=5000))
    harness.submit_at(1001, allocate("r", cpu=1000, reservation_id=1), commands.Drain("n1", 2000))
    assert (
        code_of(harness.submit_at(1002, allocate("r", cpu=500, reservation_id=1)))
        == rejections.RESERVATION_AT_RISK
    )
    harness.submit_at(2000, commands.Tick())
    assert not harness.events(ReservationEnded)
    assert [e.reason for e in harness.last_events(events.Ended)] == [events.DRAINED]
    harness.submit_at(2001, commands.Uncordon("n1"))
    assert harness.submit(allocate("r", cpu=500, reservation_id=1)).status == GRANTED
    harness.submit_at(4000, commands.Tick())
    assert len(harness.last_events(ReservationOpened)) == 1


def test_lost_node_serves_no_draws_until_it_returns(harness):
    harness.submit_at(1000, node("n1", cpu=8000), provider("p", api_quota=1000))
    harness.submit_at(1000, reserve("r", cpu=3000, api_quota=100, start_ms=1000, duration_ms=5000))
    harness.submit_at(1001, commands.MarkLost("n1"))
    assert (
        code_of(harness.submit_at(1002, allocate("r", cpu=500, reservation_id=1)))
        == rejections.RESERVATION_AT_RISK
    )
    assert harness.submit_at(1002, allocate("r", api_quota=50, reservation_id=1)).status == GRANTED
    harness.submit_at(1003, commands.MarkReturned("n1"))
    assert harness.submit_at(1004, allocate("r", cpu=500, reservation_id=1)).status == GRANTED


def test_removing_a_provider_ends_only_its_own_draws(harness):
    harness.submit_at(1000, node("n1", cpu=8000), provider("p", api_quota=1000))
    harness.submit_at(1000, reserve("r", cpu=3000, api_quota=800, start_ms=1000, duration_ms=5000))
    harness.submit_at(
        1001,
        allocate("r", cpu=1000, reservation_id=1),
        allocate("r", api_quota=100, reservation_id=1),
    )
    assert code_of(harness.submit_at(1002, commands.RemoveNode("p"))) == rejections.NODE_IN_USE
    assert harness.submit_at(1003, commands.RemoveNode("p", force=True)).count == 1
    reasons = {e.allocation_id: e.reason for e in harness.last_events(events.Ended)}
    assert reasons == {3: "NODE_REMOVED"}
    assert not_none(views.node(harness.state, "n1")).held == (("cpu", 2000),)


def test_simultaneous_timers_fire_in_order(harness):
    """Ends come first, then starts, then pending requests."""
    harness.submit_at(1000, node("n1", cpu=4000))
    harness.submit_at(1000, allocate("a", cpu=4000, duration_ms=1000))
    harness.submit_at(1000, reserve("r", cpu=4000, start_ms=2000, duration_ms=1000))
    harness.submit_at(1000, reserve("s", cpu=4000, start_ms=3000, duration_ms=1000))
    harness.submit_at(
        1000, allocate("late", cpu=1000, wait_ms=3000), allocate("w", cpu=1000, wait_ms=3001)
    )
    harness.submit_at(2000, commands.Tick())
    assert [type(e).__name__ for e in harness.last_events(object)] == ["Ended", "ReservationOpened"]
    harness.submit_at(4000, commands.Tick())
    reported = [type(e).__name__ for e in harness.last_events(object)]
    assert reported == [
        "ReservationEnded",
        "ReservationOpened",
        "ReservationEnded",
        "Withdrawn",
        "Granted",
    ]


def test_reservation_skipped_by_a_clock_jump_opens_and_ends(harness):
    harness.submit_at(1000, node("n1", cpu=4000))
    harness.submit_at(1000, reserve("r", cpu=4000, start_ms=2000, duration_ms=1000))
    harness.submit_at(1_000_000, commands.Tick())
    reported = [type(e).__name__ for e in harness.last_events(object)]
    assert reported == ["ReservationOpened", "ReservationEnded"]


def test_extension_ignores_reservations_of_other_quotas(harness):
    harness.submit_at(1000, node("n1", cpu=8000), quota("a", cpu=4000))
    harness.submit_at(1000, allocate("a", cpu=4000, duration_ms=5000))
    harness.submit_at(
        1001, quota("a", cpu=1000), reserve("z", cpu=1000, start_ms=90_000, duration_ms=10)
    )
    assert harness.submit_at(1002, commands.Renew(1, 1, "a", 500)).status == DONE


def test_extension_into_a_reservation_is_rejected(harness):
    harness.submit_at(
        1000, node("n1", ("T4",), cpu=4000), allocate("a", cpu=1000, gpu=500, duration_ms=1000)
    )
    harness.submit_at(1000, reserve("r", gpu=600, start_ms=2000, duration_ms=1000))
    rejected = harness.submit_at(1500, commands.Renew(1, 1, "a", 1))
    assert code_of(rejected) == rejections.NO_CAPACITY
    harness.submit_at(1600, commands.CancelReservation(2))
    assert harness.submit_at(1700, commands.Renew(1, 1, "a", 1000)).status == DONE


def test_reservations_survive_new_gpus_and_kinds(harness):
    """Cached capacity profiles were built for the narrower matrix."""
    harness.submit_at(1000, node("n1", ("T4",), cpu=4000))
    harness.submit_at(1000, reserve("r", gpu=1000, start_ms=9000, duration_ms=1000))
    harness.submit_at(1001, allocate("a", gpu=1000))
    harness.submit_at(1002, node("n2", ("T4",) * 20, cpu=4000))
    harness.submit_at(1003, allocate("a", cpu=100), allocate("a", gpu=1000, duration_ms=100))
    kinds = {f"disk__d{number}": 1000 for number in range(30)}
    harness.submit_at(1004, node("n3", cpu=100, **kinds))
    assert (
        harness.submit_at(1005, allocate("a", gpu=1000, duration_ms=100, wait_ms=9)).status
        == GRANTED
    )


def test_draw_with_conflicting_constraints_is_rejected(harness):
    """The reservation's node is fixed, so a draw cannot choose another."""
    harness.submit_at(1000, node("n1", cpu=8000, attributes=N1), provider("p", api_quota=100))
    harness.submit_at(1000, reserve("r", cpu=3000, api_quota=50, start_ms=1000, duration_ms=5000))
    elsewhere = (Constraint("is", commands.NOT_IN, ("n1",)),)
    drawn = harness.submit_at(1001, allocate("r", cpu=500, reservation_id=1, constraints=elsewhere))
    assert code_of(drawn) == rejections.UNSATISFIABLE
    assert (
        harness.submit_at(1002, allocate("r", cpu=500, reservation_id=1, constraints=ON_N1)).status
        == GRANTED
    )
    of_provider = allocate("r", api_quota=5, reservation_id=1, constraints=elsewhere)
    assert harness.submit_at(1003, of_provider).status == GRANTED


def test_released_draw_returns_to_its_reservation(harness):
    """A draw ends long before its reservation, and its capacity is reserved again."""
    harness.submit_at(1000, node("n1", ("T4",), cpu=8000), quota("a", cpu=8000))
    harness.submit_at(1000, reserve("a", cpu=5000, gpu=1000, start_ms=1000, duration_ms=60_000))
    harness.submit_at(1001, allocate("a", cpu=4000, gpu=1000, duration_ms=500, reservation_id=1))
    for batch in ({"cpu": 4000}, {"gpu": 500}):
        window = reserve("b", start_ms=9000, duration_ms=9, **batch)
        assert code_of(harness.submit_at(1002, window)) == rejections.NO_CAPACITY
    over = reserve("a", cpu=3001, start_ms=9000, duration_ms=9)
    assert code_of(harness.submit_at(1003, over)) == rejections.QUOTA_EXCEEDED
    assert (
        harness.submit_at(1004, reserve("a", cpu=3000, start_ms=9000, duration_ms=9)).status == DONE
    )
    late = reserve("b", cpu=8000, gpu=1000, start_ms=61_000, duration_ms=9)
    assert harness.submit_at(1005, late).status == DONE
    assert (
        code_of(harness.submit_at(1006, allocate("b", cpu=1, duration_ms=8000)))
        == rejections.NO_CAPACITY
    )
    assert harness.submit_at(1007, allocate("b", cpu=3000, duration_ms=7000)).status == GRANTED
    harness.submit_at(9000, commands.Tick())
    assert len(harness.last_events(ReservationOpened)) == 1


def test_future_reservation_counts_against_its_quota_chain(harness):
    harness.submit_at(
        1000, node("n1", cpu=20_000), quota("org", cpu=5000), quota("a", "org"), quota("b", "org")
    )
    harness.submit_at(1000, reserve("a", cpu=4000, start_ms=9000, duration_ms=1000))
    assert code_of(harness.submit_at(1001, allocate("b", cpu=1001))) == rejections.QUOTA_EXCEEDED
    assert (
        code_of(harness.submit_at(1001, allocate("b", cpu=1001, duration_ms=8000)))
        == "QUOTA_EXCEEDED"
    )
    assert harness.submit_at(1001, allocate("b", cpu=1000)).status == GRANTED
    assert harness.submit_at(1001, allocate("b", cpu=1001, duration_ms=7999)).status == GRANTED
    assert harness.submit_at(1002, allocate("other", cpu=9000)).status == GRANTED
    assert (
        code_of(harness.submit_at(1003, commands.Renew(3, 2, "b", 1))) == rejections.QUOTA_EXCEEDED
    )
    overlapping = reserve("b", cpu=1, start_ms=9500, duration_ms=1000)
    assert code_of(harness.submit_at(1004, overlapping)) == rejections.QUOTA_EXCEEDED
    harness.submit_at(9000, commands.Tick())
    assert dict(not_none(views.quota(harness.state, "org")).used) == {"cpu": 5000}
    harness.submit_at(10_000, commands.Tick())
    assert harness.submit_at(10_001, allocate("b", cpu=4000)).status == GRANTED


def test_disjoint_reservations_are_not_summed(harness):
    """Only the peak counts, and adjacent windows do not overlap."""
    harness.submit_at(1000, node("n1", cpu=20_000), quota("a", cpu=5000))
    for start_ms in (9000, 10_000, 11_000):
        window = reserve("a", cpu=3000, start_ms=start_ms, duration_ms=1000)
        assert harness.submit_at(1001, window).status == DONE
    assert harness.submit_at(1002, allocate("a", cpu=2000)).status == GRANTED
    assert code_of(harness.submit_at(1003, allocate("a", cpu=1))) == rejections.QUOTA_EXCEEDED
    harness.submit_at(11_500, commands.Tick())
    assert dict(not_none(views.quota(harness.state, "a")).used) == {"cpu": 5000}


def test_freed_quota_admits_requests_blocked_only_by_it(harness):
    harness.submit_at(
        1000, node("n1", cpu=20_000), quota("org", cpu=3000), quota("a", "org"), quota("b", "org")
    )
    harness.submit_at(1000, allocate("a", cpu=2000), allocate("b", cpu=2000, wait_ms=90_000))
    harness.submit_at(1001, allocate("c", cpu=1000), commands.Release(1, 1, "a"))
    assert [g.agent_id for g in harness.last_events(Granted)] == ["c", "b"]
