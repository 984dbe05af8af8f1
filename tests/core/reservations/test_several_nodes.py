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
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.scheduling.placement_spec import GANG_STRICT_SPREAD, PlacementSpec
from raftalloc.core.query.reservations import reservation, reservations
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.harness import HOUR, MINUTE, Harness

N1, N2, N3 = (node(name, cpu=8) for name in ("n1", "n2", "n3"))


def book(start_ms=0, duration_ms=HOUR, **settings):
    return reserve(start_ms=start_ms, duration_ms=duration_ms, **settings)


def nodes_of(harness, reservation_id=1):
    return [each.node_id for each in reservation(harness.state, reservation_id).nodes]


def test_resources_are_per_node_and_any_id_stands_for_the_group():
    harness = Harness(N1, N2, N3, provider("p", api_quota=10))
    outcome = harness.submit(book(nodes=2, cpu=3, api_quota=5))
    assert (outcome.subject, outcome.count) == (1, 2)
    (shown,) = reservations(harness.state)
    assert (shown.demand, nodes_of(harness, 2)) == ((("api_quota", 10), ("cpu", 6)), ["n1", "n2"])
    harness.submit(allocate(cpu=3, count=2, reservation_id=2), CancelReservation(2))
    assert harness.values(Ended, "reason") == ["RESERVATION_ENDED"] * 2
    assert reservations(harness.state) == []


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
    harness = Harness(*setup)
    outcome = harness.submit(book(**settings))
    assert code_of(outcome) == code
    assert rejections.describe(outcome.rejection)
    assert not harness.events(ReservationMade)


def test_nodes_are_chosen_by_pool_and_constraint():
    labels = [(("pool", pool), ("zone", zone)) for pool in "pq" for zone in ("eu", "us")]
    harness = Harness(*(node(f"n{n}", cpu=8, attributes=a) for n, a in enumerate(labels)))
    in_us = (commands.Constraint("zone", commands.IN, ("us",)),)
    harness.submit(book(nodes=2, cpu=1, pool="q"), book(nodes=ALL_NODES, cpu=1, constraints=in_us))
    assert (nodes_of(harness, 1), sorted(nodes_of(harness, 3))) == (["n2", "n3"], ["n1", "n3"])


def test_whole_nodes_are_the_smallest_that_are_entirely_free():
    sizes = {"busy": 2, "large": 16, "medium": 8, "small": 4}
    harness = Harness(*(node(name, cpu=cpu) for name, cpu in sizes.items()), allocate(cpu=1))
    first_id = harness.submit(book(nodes=2)).subject
    assert nodes_of(harness, first_id) == ["small", "medium"]
    assert reservation(harness.state, first_id).demand == (("cpu", 12),)


def test_whole_nodes_have_only_the_named_gpu_models():
    models = {"none": (), "mixed": ("A", "B"), "other": ("B",), "right": ("A", "A")}
    harness = Harness(*(node(name, gpus, cpu=8) for name, gpus in models.items()))
    assert code_of(harness.submit(book(nodes=2, gpu_models=("A",)))) == rejections.UNSATISFIABLE
    harness.submit(book(nodes=ALL_NODES, gpu_models=("A",)), allocate(gpu=2000, reservation_id=1))
    assert harness.values(ReservationMade, "node_id") == ["right"]
    assert harness.values(Granted, "node_id") == ["right"]


def test_all_nodes_means_those_that_can_serve_and_fails_if_one_is_busy():
    harness = Harness(N1, N2, N3, Drain("n3"), allocate(cpu=1, duration_ms=MINUTE))
    assert code_of(harness.submit(book(nodes=ALL_NODES))) == rejections.NO_CAPACITY
    assert harness.submit(book(nodes=ALL_NODES, earliest=True)).count == 2


def test_a_gang_is_laid_out_over_the_reserved_nodes_or_not_started():
    harness = Harness(N1, N2, N3, book(nodes=2, cpu=8))
    spread = PlacementSpec(gang_layout=GANG_STRICT_SPREAD)
    gang = allocate(cpu=2, count=3, gang=True, terms=spread, reservation_id=1)
    assert code_of(harness.submit(gang)) == rejections.RESERVATION_EXHAUSTED
    assert harness.submit(replace(gang, count=2)).status == GRANTED
    assert harness.values(Granted, "node_id") == ["n1", "n2"]


def test_a_draw_skips_the_nodes_whose_gpus_do_not_suit_it():
    fleet = node("n1", ("A",), cpu=8), node("n2", ("B",), cpu=8)
    harness = Harness(*fleet, book(nodes=2, gpu=1000))
    on_b = allocate(gpu=600, gpu_models=("B",), reservation_id=1)
    assert code_of(harness.submit(on_b, on_b)) == rejections.RESERVATION_EXHAUSTED
    assert harness.values(Granted, "node_id") == ["n2"]


def test_a_drained_node_is_replaced_by_one_outside_the_group():
    harness = Harness(N1, N2, N3, book(nodes=2, cpu=2), allocate(cpu=2, reservation_id=1))
    harness.submit(Drain("n1", HOUR, moves=True))
    assert nodes_of(harness) == ["n3", "n2"]
    assert harness.values(Granted, "node_id") == ["n1", "n3"]


def test_a_group_at_risk_serves_from_its_other_nodes():
    harness = Harness(N1, N2, book(nodes=2, cpu=2), MarkLost("n1"))
    assert reservation(harness.state, 1).risk_reason == "NODE_LOST"
    outcome = harness.submit(allocate(cpu=2, count=2, reservation_id=1))
    assert outcome.rejection.number("members_possible") == 1
    assert harness.submit(allocate(cpu=2, reservation_id=1)).status == GRANTED


def test_all_nodes_at_risk_are_replaced_before_the_queue_is_served():
    spares = node("n3", cpu=8), node("n4", cpu=8)
    harness = Harness(N1, N2, book(nodes=2, cpu=8), *spares)
    harness.submit(allocate(cpu=8, count=2, duration_ms=1000), allocate(cpu=8, wait_ms=HOUR))
    harness.submit(MarkLost("n1"), MarkLost("n2"))
    harness.advance_to(2000)
    assert nodes_of(harness) == ["n3", "n4"]


def test_a_group_preempts_on_each_node_in_time_for_its_window():
    harness = Harness(N1, N2, SetQueue(preemption=LOWER_PRIORITY))
    harness.submit(allocate(cpu=8, count=2, priority=LOW))
    outcome = harness.submit(book(HOUR, nodes=2, priority=HIGH))
    assert outcome.status == DONE
    harness.advance_to(HOUR)
    assert harness.values(Ended, "reason") == ["PREEMPTED"] * 2
    assert harness.submit(allocate(cpu=8, count=2, reservation_id=outcome.subject)).count == 2
    harness.advance_to(2 * HOUR)
    assert harness.values(ReservationEnded, "reason") == ["COMPLETED"] * 2
