"""Pools whose machines are out of stock, differ from the template, or die."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands, events
from tests.core.pools.cloud import GB, NEVER, Cloud, cloud_pool, with_memory
from tests.core.pools.harness import waiting
from tests.core.support.commands import allocate, code_of, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE

SMALL = cloud_pool("p", memory=32 * GB)
GANG = waiting(cpu=8000, count=8, gang=True)


def test_the_next_pool_serves_a_request_when_the_first_is_out_of_stock():
    cloud = Cloud(cloud_pool("spot"), cloud_pool("ondemand"), waiting(cpu=4000), stock={"spot": 0})
    reasons = cloud.run(MINUTE).reasons()
    assert "backing off after 1 failed attempt: a machine could not be created" in reasons["spot"]
    assert reasons["ondemand"] == "AWAITING_NODE"
    assert len(cloud.run(3 * MINUTE).placed()) == 1
    assert cloud.orders == {"spot": 1, "ondemand": 1}
    cloud.stock.clear()
    cloud.submit(waiting(cpu=8000))
    assert cloud.run(3 * MINUTE).sizes() == {"spot": 1, "ondemand": 1}
    assert not cloud.state.pools.backoffs


@pytest.mark.slow
def test_every_pool_gets_a_turn_although_timeouts_outlast_backoffs():
    cloud = Cloud(
        *map(cloud_pool, "abcde"),
        waiting(cpu=4000),
        boot_ms=lambda name: MINUTE if name == "e" else NEVER,
    )
    assert len(cloud.run(HOUR).placed()) == 1
    assert cloud.orders == dict.fromkeys("abcde", 1)


@pytest.mark.slow
def test_retries_slow_down_until_the_pool_is_changed():
    cloud = Cloud(cloud_pool("p"), waiting(cpu=4000), stock={"p": 0}).run(90 * MINUTE)
    assert cloud.orders["p"] == len([0, 1, 5, 21, 51, 81])
    assert (cloud.view("p").retry_ms // MINUTE, cloud.view("p").size.desired) == (111, 1)
    cloud.submit(cloud_pool("p", max_nodes=9))
    assert cloud.order("p")


@pytest.mark.slow
def test_a_gang_beyond_the_stock_gives_its_machines_back_and_starts_when_there_are_enough():
    cloud = Cloud(cloud_pool("p"), GANG, stock={"p": 7}, replicas=None).run(12 * HOUR, 2 * MINUTE)
    assert cloud.machine_ms < 7 * 12 * HOUR // 10
    assert "to grow beyond 7" in cloud.reasons()["p"]
    cloud.submit(waiting("b", cpu=1000, duration_ms=5 * MINUTE))
    assert len(cloud.run(3 * MINUTE).placed()) == 1
    cloud.stock.clear()
    assert len(cloud.run(3 * HOUR, 2 * MINUTE).placed()) == 8


def test_a_gang_keeps_its_machines_while_a_failed_boot_is_retried():
    boots = iter([*[MINUTE] * 7, NEVER, NEVER, MINUTE])
    cloud = Cloud(cloud_pool("p"), GANG, boot_ms=lambda _: next(boots))
    assert len(cloud.run(30 * MINUTE).placed()) == 8


def test_another_pool_completes_a_gang():
    cloud = Cloud(cloud_pool("p"), cloud_pool("q"), GANG, stock={"p": 7}).run(5 * MINUTE)
    assert (len(cloud.placed()), cloud.created) == (8, {"p": 7, "q": 1})


def test_a_request_that_real_machines_cannot_hold_goes_to_a_larger_pool():
    large = cloud_pool("large", memory=64 * GB)
    cloud = Cloud(SMALL, large, waiting(memory=32 * GB), build=with_memory(97)).run(3 * MINUTE)
    assert "machines register: memory=31.0" in cloud.reasons()["p"]
    assert len(cloud.run(HOUR).placed()) == 1
    assert (cloud.orders, cloud.sizes()) == ({"p": 1, "large": 1}, {"large": 1})


def test_a_gang_gets_as_many_machines_as_their_real_size_requires():
    cloud = Cloud(SMALL, waiting(memory=16 * GB, count=4, gang=True), build=with_memory(97))
    assert (len(cloud.run(5 * MINUTE).placed()), cloud.run(HOUR).orders) == (4, {"p": 4})
    assert code_of(cloud.submit(waiting(memory=32 * GB))) == "UNSATISFIABLE"
    cloud.submit(cloud_pool("p", memory=34 * GB), waiting(memory=32 * GB))
    assert len(cloud.run(3 * MINUTE).placed()) == 5


@pytest.mark.parametrize("start_ms", [MINUTE, 20 * MINUTE], ids=["open", "upcoming"])
def test_a_reservation_of_whole_nodes_takes_them_as_they_are(start_ms):
    percents = iter([97, 96])
    cloud = Cloud(SMALL, build=lambda node: with_memory(next(percents))(node))
    booked = cloud.submit(reserve(pool="p", nodes=2, start_ms=start_ms, duration_ms=HOUR))
    cloud.run(30 * MINUTE)
    assert [(each.held, each.available) for each in cloud.view("p").kinds] == [
        (16_000, 0),
        (32 * GB * 97 // 100 + 32 * GB * 96 // 100, 0),
    ]
    cloud.submit(allocate(memory=30 * GB, count=2, workflow_id="w", reservation_id=booked.subject))
    assert len(cloud.placed()) == 2
    assert not cloud.run(70 * MINUTE).machines
    assert events.BROKEN not in cloud.values(events.ReservationEnded, "reason")


def test_a_reservation_of_an_amount_is_never_reduced():
    booking = reserve(cpu=8000, memory=32 * GB, pool="p", start_ms=MINUTE, duration_ms=DAY)
    cloud = Cloud(SMALL, booking, build=with_memory(97), replicas=None).run(HOUR)
    assert (cloud.events(events.ReservationMoved), cloud.orders) == ([], {"p": 1})


def test_one_faulty_machine_does_not_redefine_the_pool():
    percents = iter([50, 97])
    cloud = Cloud(SMALL, waiting(memory=30 * GB), build=lambda n: with_memory(next(percents))(n))
    assert len(cloud.run(20 * MINUTE).placed()) == 1


@pytest.mark.parametrize(
    "change",
    [
        {"devices": ("L4",)},
        {"devices": (), "capacity": (("cpu", 8000),)},
        {"attributes": (("zone", "b"),)},
    ],
)
def test_two_machines_with_other_gpus_or_attributes_end_the_orders(change):
    in_zone = (commands.Constraint("zone", commands.IN, ("a",)),)
    cloud = Cloud(
        cloud_pool("p", devices=("T4",), attributes=(("zone", "a"),)),
        waiting(gpu=1000, gpu_models=("T4",), constraints=in_zone),
        build=lambda node: replace(node, **change),
    ).run(HOUR)
    assert (cloud.orders, cloud.machines) == ({"p": 2}, {})
    assert "what its machines register" in cloud.reasons()["p"]


def test_tainted_machines_count_as_failed_orders():
    def build(node):
        return replace(node, taints=(("repair", ""),)) if node.node_id[0] == "p" else node

    cloud = Cloud(cloud_pool("p"), cloud_pool("q"), waiting(cpu=1000), build=build).run(20 * MINUTE)
    assert (len(cloud.placed()), cloud.orders) == (1, {"p": 1, "q": 1})


def full_pool(**settings):
    cloud = Cloud(cloud_pool("p", max_nodes=1), waiting(cpu=8000, **settings)).run(3 * MINUTE)
    cloud.submit(waiting("b", cpu=8000))
    return cloud, cloud.placed()[0]


def test_a_drained_node_is_replaced_once_it_is_empty():
    cloud, node_id = full_pool(duration_ms=20 * MINUTE)
    cloud.submit(commands.Drain(node_id, 0))
    assert cloud.run(15 * MINUTE).placed() == [node_id]
    assert [grant.agent_id for grant in cloud.run(20 * MINUTE).live_grants()] == ["b"]
    assert cloud.removal_reasons() == ["DRAINED"]


def test_a_lost_node_is_replaced_although_its_work_has_no_lease():
    cloud, node_id = full_pool()
    cloud.submit(commands.MarkLost(node_id))
    assert cloud.run(9 * MINUTE).placed() == [node_id]
    assert [grant.agent_id for grant in cloud.run(6 * MINUTE).live_grants()] == ["b"]
    assert cloud.values(events.Ended, "reason") == [events.NODE_LOST]


@pytest.mark.parametrize(
    ("command", "remedy"), [(commands.Cordon, "uncordon"), (commands.MarkLost, "remove lost")]
)
def test_a_node_that_must_stay_is_named_with_a_remedy(command, remedy):
    cloud, node_id = full_pool(lease_ttl_ms=HOUR)
    cloud.submit(command(node_id))
    assert f"maximum of 1: {remedy} node {node_id}" in cloud.run(30 * MINUTE).reasons()["p"]
