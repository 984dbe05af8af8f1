"""Reservations of several nodes, and of whole nodes."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import (
    ALL_NODES,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    CancelReservation,
    Cordon,
    Drain,
    MarkLost,
    SetQueue,
)
from raftalloc.core.model.events import (
    Ended,
    Granted,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.placement_spec import GANG_STRICT_SPREAD, PlacementSpec
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.query.reservations import reservation, reservations
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.timed_cluster import HOUR, MINUTE, TimedCluster

N1, N2, N3 = (node(name, cpu=8) for name in ("n1", "n2", "n3"))


def book(start_ms=0, duration_ms=HOUR, **settings):
    return reserve(start_ms=start_ms, duration_ms=duration_ms, **settings)


def nodes_of(cluster, reservation_id=1):
    return [each.node_id for each in reservation(cluster.state, reservation_id).nodes]


def test_resources_are_per_node_and_any_id_stands_for_the_group():
    cluster = TimedCluster(N1, N2, N3, provider("p", api_quota=10))
    outcome = cluster.run(book(nodes=2, cpu=3, api_quota=5))
    assert (outcome.subject, outcome.count) == (1, 2)
    (shown,) = reservations(cluster.state)
    assert (shown.demand, nodes_of(cluster, 2)) == ((("api_quota", 10), ("cpu", 6)), ["n1", "n2"])
    cluster.run(allocate(cpu=3, count=2, reservation_id=2), CancelReservation(2))
    assert cluster.values(Ended, "reason") == ["RESERVATION_ENDED"] * 2
    assert reservations(cluster.state) == []


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"nodes": 4, "cpu": 1}, rejections.UNSATISFIABLE),
        ({"nodes": 4}, rejections.UNSATISFIABLE),
        ({"nodes": 2, "cpu": 9}, rejections.UNSATISFIABLE),
        ({"nodes": 2, "cpu": 1, "pool": "unknown"}, rejections.UNSATISFIABLE),
        ({"nodes": ALL_NODES, "pool": "unknown"}, rejections.UNSATISFIABLE),
        ({"nodes": 2, "cpu": 1, "api_quota": 6}, rejections.UNSATISFIABLE),
        ({"nodes": 2, "memory__hbm": 1}, rejections.UNKNOWN_KIND),
        ({"nodes": 3, "cpu": 5}, rejections.NO_CAPACITY),
        ({"nodes": 3, "cpu": 4, "agent": "small"}, rejections.QUOTA_EXCEEDED),
        ({"nodes": 2, "agent": "small"}, rejections.QUOTA_EXCEEDED),
        ({"nodes": 5000, "cpu": 1}, rejections.LIMIT_REACHED),
        ({"nodes": 2, "cpu": 1, "start_ms": 1}, rejections.WINDOW_PAST),
    ],
)
def test_a_rejection_books_no_node(settings, code):
    setup = N1, N2, N3, provider("p", api_quota=10), quota("small", cpu=10), allocate(cpu=4)
    cluster = TimedCluster(*setup)
    outcome = cluster.run(book(**settings))
    assert code_of(outcome) == code
    assert rejections.describe(outcome.rejection)
    assert not cluster.events(ReservationMade)


def test_nodes_are_chosen_by_pool_and_constraint():
    labels = [(("pool", pool), ("zone", zone)) for pool in "pq" for zone in ("eu", "us")]
    cluster = TimedCluster(*(node(f"n{n}", cpu=8, attributes=a) for n, a in enumerate(labels)))
    in_us = (commands.Constraint("zone", commands.IN, ("us",)),)
    cluster.run(book(nodes=2, cpu=1, pool="q"), book(nodes=ALL_NODES, cpu=1, constraints=in_us))
    assert (nodes_of(cluster, 1), sorted(nodes_of(cluster, 3))) == (["n2", "n3"], ["n1", "n3"])


def test_whole_nodes_are_the_smallest_that_are_entirely_free():
    sizes = {"busy": 2, "large": 16, "medium": 8, "small": 4}
    cluster = TimedCluster(*(node(name, cpu=cpu) for name, cpu in sizes.items()), allocate(cpu=1))
    first_id = cluster.run(book(nodes=2)).subject
    assert nodes_of(cluster, first_id) == ["small", "medium"]
    assert reservation(cluster.state, first_id).demand == (("cpu", 12),)


def test_whole_nodes_have_only_the_named_gpu_models():
    models = {"none": (), "mixed": ("A", "B"), "other": ("B",), "right": ("A", "A")}
    cluster = TimedCluster(*(node(name, gpus, cpu=8) for name, gpus in models.items()))
    assert code_of(cluster.run(book(nodes=2, gpu_models=("A",)))) == rejections.UNSATISFIABLE
    cluster.run(book(nodes=ALL_NODES, gpu_models=("A",)), allocate(gpu=2000, reservation_id=1))
    assert cluster.values(ReservationMade, "node_id") == ["right"]
    assert cluster.values(Granted, "node_id") == ["right"]


def test_all_nodes_means_those_that_are_ready_and_fails_if_one_is_busy():
    cluster = TimedCluster(N1, N2, N3, Cordon("n3"), allocate(cpu=1, duration_ms=MINUTE))
    assert code_of(cluster.run(book(nodes=ALL_NODES))) == rejections.NO_CAPACITY
    assert cluster.run(book(nodes=ALL_NODES, earliest=True)).count == 2


def test_a_gang_is_laid_out_over_the_reserved_nodes_or_not_started():
    cluster = TimedCluster(N1, N2, N3, book(nodes=2, cpu=8))
    spread = PlacementSpec(gang_layout=GANG_STRICT_SPREAD)
    gang = allocate(cpu=2, count=3, gang=True, terms=spread, reservation_id=1)
    assert code_of(cluster.run(gang)) == rejections.RESERVATION_EXHAUSTED
    assert cluster.run(replace(gang, count=2)).status == GRANTED
    assert cluster.values(Granted, "node_id") == ["n1", "n2"]


def test_a_draw_skips_the_nodes_whose_gpus_do_not_suit_it():
    fleet = node("n1", ("A",), cpu=8), node("n2", ("B",), cpu=8)
    cluster = TimedCluster(*fleet, book(nodes=2, gpu=1000))
    on_b = allocate(gpu=600, gpu_models=("B",), reservation_id=1)
    assert code_of(cluster.run(on_b, on_b)) == rejections.RESERVATION_EXHAUSTED
    assert cluster.values(Granted, "node_id") == ["n2"]


def test_a_drained_node_is_replaced_by_one_outside_the_group():
    cluster = TimedCluster(N1, N2, N3, book(nodes=2, cpu=2), allocate(cpu=2, reservation_id=1))
    cluster.run(Drain("n1", HOUR, moves=True))
    assert nodes_of(cluster) == ["n3", "n2"]
    assert cluster.values(Granted, "node_id") == ["n1", "n3"]


def test_a_group_at_risk_serves_from_its_other_nodes():
    cluster = TimedCluster(N1, N2, book(nodes=2, cpu=2), MarkLost("n1"))
    assert reservation(cluster.state, 1).risk_reason == "NODE_LOST"
    outcome = cluster.run(allocate(cpu=2, count=2, reservation_id=1))
    assert outcome.rejection.number("members_possible") == 1
    assert cluster.run(allocate(cpu=2, reservation_id=1)).status == GRANTED


def test_all_nodes_at_risk_are_replaced_before_the_queue_is_served():
    spares = node("n3", cpu=8), node("n4", cpu=8)
    cluster = TimedCluster(N1, N2, book(nodes=2, cpu=8), *spares)
    cluster.run(allocate(cpu=8, count=2, duration_ms=1000), allocate(cpu=8, wait_ms=HOUR))
    cluster.run(MarkLost("n1"), MarkLost("n2"))
    cluster.advance_to(2000)
    assert nodes_of(cluster) == ["n3", "n4"]


def test_a_group_preempts_on_each_node_in_time_for_its_window():
    cluster = TimedCluster(N1, N2, SetQueue(preemption=LOWER_PRIORITY))
    cluster.run(allocate(cpu=8, count=2, priority=LOW))
    outcome = cluster.run(book(HOUR, nodes=2, priority=HIGH))
    assert outcome.status == DONE
    cluster.advance_to(HOUR)
    assert cluster.values(Ended, "reason") == ["PREEMPTED"] * 2
    assert cluster.run(allocate(cpu=8, count=2, reservation_id=outcome.subject)).count == 2
    cluster.advance_to(2 * HOUR)
    assert cluster.values(ReservationEnded, "reason") == ["COMPLETED"] * 2
