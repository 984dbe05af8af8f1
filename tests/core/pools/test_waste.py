"""Pools order the cheapest machines, no more than they need, and give up those that they can."""

from collections import Counter

import pytest

from raftalloc.core.model import events
from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.commands import BEST_FIT, FIRST_FIT
from raftalloc.core.model.scheduling.placement_spec import Spread
from tests.core.pools.cloud import NEVER, Cloud, cloud_pool
from tests.core.pools.harness import on, waiting
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND

GPU = cloud_pool("gpu", cpu=96_000, devices=("H100",) * 8)
SPOT = cloud_pool("spot", cpu=16_000, attributes=(("class", "spot"),))
WEB = ("app", "web")
SPREAD = on("", labels=(WEB,), spread=(Spread("zone", WEB),))


def prices(**by_class):
    rates = (Price("cpu", name.removeprefix("default"), n * 10**10) for name, n in by_class.items())
    return SetPrices(tuple(rates), (), "USD")


CHOICES = {
    "smallest": ([], 1000, 1, {"cpu": 1}),
    "no idle GPUs": ([], 1000, 80, {"spot": 5}),
    "tightest packing": ([], 5000, 3, {"spot": 1}),
    "cheapest": ([prices(default=4, spot=1)], 1000, 1, {"spot": 1}),
    "cheapest machine, not core": ([prices(default=4, spot=3)], 1000, 1, {"cpu": 1}),
    "unpriced is not free": ([prices(spot=1)], 5000, 3, {"spot": 1}),
    "preferred": (
        [prices(default=4, spot=1), cloud_pool("cpu", preference=1)],
        1000,
        1,
        {"cpu": 1},
    ),
    "beside GPU work": ([waiting("b", cpu=48_000, gpu=8000)], 8000, 7, {"gpu": 1, "cpu": 1}),
}


@pytest.mark.parametrize(("setup", "cpu", "count", "orders"), CHOICES.values(), ids=CHOICES)
def test_the_best_template_is_ordered(setup, cpu, count, orders):
    cloud = Cloud(GPU, SPOT, cloud_pool("cpu"), *setup, waiting(cpu=cpu, count=count))
    assert cloud.run(2 * MINUTE).orders == orders


def test_without_prices_an_idle_gpu_outweighs_idle_cores():
    pools = cloud_pool("two", devices=("T4",) * 2), cloud_pool("one", cpu=96_000, devices=("T4",))
    assert Cloud(*pools, waiting(cpu=1000, gpu=1000)).run(MINUTE).orders == {"one": 1}


def thinly_used(*, protected=False, **settings):
    work = waiting(cpu=1000, count=64, protected=protected)
    cloud = Cloud(cloud_pool("p", **settings), work).run(3 * MINUTE)
    kept = {grant.node_id: grant for grant in cloud.live_grants()}.values()
    cloud.release(*(each.allocation_id for each in cloud.live_grants() if each not in kept))
    return cloud


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "nodes"),
    [
        ({}, 8),
        ({"consolidate": True}, 1),
        ({"consolidate": True, "min_nodes": 3}, 3),
        ({"consolidate": True, "protected": True}, 8),
    ],
)
def test_consolidation_packs_preemptible_work_onto_fewer_nodes(settings, nodes):
    cloud = thinly_used(**settings).run(40 * MINUTE)
    assert (len(cloud.machines), len(cloud.placed()), cloud.orders) == (nodes, 8, {"p": 8})
    assert len(cloud.events(events.Migrating)) == 8 - nodes


def test_consolidation_moves_all_of_a_nodes_work_or_none():
    cloud = Cloud(cloud_pool("p", consolidate=True), waiting(cpu=4000, count=2)).run(3 * MINUTE)
    cloud.submit(node("fixed", cpu=6000))
    assert not cloud.run(20 * MINUTE).events(events.Migrating)
    cloud.submit(node("fixed", cpu=8000))
    assert (cloud.run(25 * MINUTE).placed(), cloud.machines) == (["fixed"] * 2, {})


def after_a_burst():
    return Cloud(cloud_pool("p"), waiting(cpu=8000, count=2, duration_ms=MINUTE)).run(4 * MINUTE)


@pytest.mark.parametrize("is_booked_first", [False, True])
def test_a_distant_reservation_uses_a_fixed_node(is_booked_first):
    cloud = after_a_burst()
    steps = [node("fixed", cpu=64_000), reserve(cpu=2000, start_ms=10 * DAY, duration_ms=HOUR)]
    cloud.submit(*steps[:: -1 if is_booked_first else 1])
    assert not cloud.run(15 * MINUTE).machines
    assert len(cloud.state.reservations.on_supplier("fixed")) == 1
    assert len(cloud.events(events.ReservationMoved)) == is_booked_first


@pytest.mark.slow
@pytest.mark.parametrize("policy", [BEST_FIT, FIRST_FIT])
def test_a_steady_load_returns_to_the_fixed_node(policy):
    cloud = after_a_burst()
    cloud.submit(node("fixed", cpu=64_000))
    for _ in range(3):
        cloud.submit(*[allocate(cpu=1000, duration_ms=5 * MINUTE, policy=policy)] * 40)
        assert cloud.placed() == ["fixed"] * 40
        cloud.run(5 * MINUTE)
    assert not cloud.machines


def zones(boots=(1, 2, 3), **settings):
    pools = (cloud_pool(z, max_nodes=20, attributes=(("zone", z),), **settings) for z in "abc")
    return Cloud(*pools, boot_ms=lambda name: boots["abc".index(name)] * MINUTE).run(4 * MINUTE)


@pytest.mark.parametrize("form", ["array", "gang", "agents"])
@pytest.mark.parametrize(
    ("min_nodes", "cpu", "members", "machines"),
    [(1, 4000, 30, 5), (0, 4000, 6, 1), (0, 1000, 6, 1)],
)
def test_a_spread_orders_its_share_in_each_zone(form, min_nodes, cpu, members, machines):
    cloud = zones(min_nodes=min_nodes)
    if form == "agents":
        cloud.submit(*(waiting(f"a{n}", cpu=cpu, terms=SPREAD) for n in range(members)))
    else:
        cloud.submit(waiting(cpu=cpu, count=members, gang=form == "gang", terms=SPREAD))
    assert cloud.run(4 * MINUTE).orders == dict.fromkeys("abc", machines)
    assert Counter(each[0] for each in cloud.placed()) == dict.fromkeys("abc", members // 3)


@pytest.mark.slow
def test_a_spread_stops_waiting_for_a_zone_whose_order_fails():
    cloud = zones(boots=(2, 2, NEVER))
    cloud.submit(waiting(cpu=4000, count=12, terms=SPREAD))
    assert Counter(each[0] for each in cloud.run(15 * MINUTE).placed()) == {"a": 6, "b": 6}


@pytest.mark.parametrize(
    ("duration_ms", "agents", "orders"),
    [(6 * SECOND, 1, 0), (6 * SECOND, 10, 0), (MINUTE, 10, 56), (HOUR, 1, 72)],
)
def test_work_that_starts_before_a_machine_could_boot_orders_none(duration_ms, agents, orders):
    tasks = (
        waiting(f"a{n}", cpu=1000, count=640 // agents, duration_ms=duration_ms)
        for n in range(agents)
    )
    cloud = Cloud(node("fixed", cpu=64_000), cloud_pool("p", max_nodes=100), *tasks, replicas=None)
    assert cloud.run(MINUTE, 5 * SECOND).orders.total() == orders
