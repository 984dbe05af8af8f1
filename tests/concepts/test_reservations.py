"""The examples of docs/concepts/reservations.md."""

import pytest

from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.commands import CancelReservation, Origin
from raftalloc.core.model.events import PREEMPTED, RESERVATION_ENDED, ReservationMade
from raftalloc.core.model.records import GRANTED, REJECTED
from tests.concepts.cluster import HOUR_S, Cluster
from tests.core.support.commands import code_of


@pytest.fixture
def cluster():
    return Cluster("""
        register box cpu=16 memory=64
        reserve audit cpu=12 --name quarterly --type auditor --start +1h --duration 2h
    """)


def test_other_work_must_end_in_time_or_fit_beside_the_window(cluster):
    """It is 08:00, and 12 of a node's 16 cores are reserved from 09:00 to 11:00. A request for 8 cores is
    granted if its duration is 30 minutes, and rejected if it is 2 hours. A request for 4 cores can run throughout.
    """
    assert cluster.attempt("submit cpu=8 --agent etl-0 --duration 2h").status == REJECTED
    assert cluster.attempt("submit cpu=8 --agent etl-0 --duration 30m").status == GRANTED
    assert cluster.attempt("submit cpu=4 --agent etl-1 --duration 4h").status == GRANTED


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_work_without_a_duration_ends_if_the_window_opens(cluster, is_cancelled):
    """A request for 8 of those cores has no duration. It starts at 08:00 and is preempted at 09:00. If the
    reservation is cancelled first, the work continues.
    """
    cluster.run("submit cpu=8 --agent etl-0")
    if is_cancelled:
        (booking,) = cluster.events(ReservationMade)
        cluster.submit(CancelReservation(booking.reservation_id), origin=Origin("local"))
    cluster.run("advance 2h")
    assert cluster.ends("etl-0", PREEMPTED) == ([] if is_cancelled else [HOUR_S])
    assert bool(cluster.held_by("etl-0")) == is_cancelled


def test_only_draws_use_the_window(cluster):
    """This draw of 4 cores starts at 09:00, and ends with the window at 11:00. During the window, a request
    for 8 that does not name the reservation is rejected, although 12 cores are idle.
    """
    cluster.run("""
        submit cpu=4 --agent auditor-0 --type auditor --reservation quarterly --wait 2h
        advance 90m
    """)
    assert cluster.starts("auditor-0") == [HOUR_S]
    assert cluster.attempt("submit cpu=8 --agent auditor-1 --type auditor").status == REJECTED
    cluster.run("advance 2h")
    assert cluster.ends("auditor-0", RESERVATION_ENDED) == [3 * HOUR_S]


def test_window_commits_the_budget():
    """A GPU costs 10 an hour, and a team has `cost=100/month`. A window of 4 GPUs for 48 hours is rejected
    with `BUDGET_EXCEEDED`. One of 2 GPUs for 5 hours commits all 100. The team can then draw from it, but can
    start nothing else that has a price.
    """
    cluster = Cluster("register box --gpu H100:8")
    cluster.submit(SetPrices((Price("gpu", "", 10**13),), (), ""))
    cluster.run("quota res --budget cost=100/month")
    reserve = "reserve w --name big --type res --start earliest"
    assert code_of(cluster.attempt(f"{reserve} gpu=4 --duration 48h")) == "BUDGET_EXCEEDED"
    cluster.run(f"{reserve} gpu=2 --duration 5h")
    submit = "submit gpu=1 --agent res-0 --type res"
    assert cluster.attempt(f"{submit} --reservation big").status == GRANTED
    assert code_of(cluster.attempt(submit)) == "BUDGET_EXCEEDED"
