"""The life of an elastic pool's nodes: orders, cooldowns and removal."""

import pytest

from raftalloc.core.model import commands, events
from raftalloc.core.model.pools import (
    AbandonOrder,
    ConfirmRemoval,
    DeletePool,
    MoveNodes,
    ScalePool,
)
from raftalloc.core.model.records import DONE, QUEUED
from tests.core.support.commands import allocate, code_of, node, provider, reserve
from tests.core.support.pool_cluster import (
    COOLDOWN,
    STARTUP,
    PoolCluster,
    elastic,
    member,
    on,
    pool,
    waiting,
)
from tests.core.support.timed_cluster import DAY, HOUR, MINUTE


def idle_cluster(**settings):
    """Return a cluster whose one ordered node has just begun its cooldown, and that node."""
    cluster = PoolCluster(elastic("p", **settings))
    request = cluster.run(waiting(cpu=4000))
    cluster.scale("p")
    cluster.release(request.subject)
    cluster.scale("p")
    return cluster, cluster.view("p").node_ids[0]


def test_a_request_waits_for_a_pool_without_nodes():
    cluster = PoolCluster(elastic("p", attributes=(("zone", "a"),)))
    in_zone = (commands.Constraint("zone", commands.IN, ("a",)),)
    assert cluster.run(waiting(cpu=4000, constraints=in_zone, terms=on("p"))).status == QUEUED
    assert cluster.view("p").is_scaling_due
    (node_id,) = cluster.order("p")
    assert cluster.order("p") == []
    cluster.run(node(node_id, cpu=4000))
    assert cluster.placed() == [node_id]
    assert not cluster.view("p").is_scaling_due


@pytest.mark.parametrize("request_", [waiting(cpu=4001), waiting(cpu=4000, count=5, gang=True)])
def test_what_the_largest_pool_could_not_hold_is_rejected(request_):
    assert code_of(PoolCluster(elastic("p")).run(request_)) == "UNSATISFIABLE"


def test_an_idle_node_is_removed_after_its_cooldown():
    cluster, node_id = idle_cluster()
    cluster.wait(COOLDOWN - 1)
    assert not cluster.view("p").is_scaling_due
    cluster.wait(1)
    cluster.order("p")
    assert cluster.stages("p") == ["REMOVING"]
    assert code_of(cluster.run(allocate(cpu=1000))) == "NO_CAPACITY"
    for command in (commands.Uncordon(node_id), MoveNodes((node_id,), "")):
        assert code_of(cluster.run(command)) == "NODE_STATE"
    assert [cluster.run(ConfirmRemoval(node_id)).count for _ in range(2)] == [1, 0]
    assert cluster.view("p").size.total == 0


def test_the_briefest_use_restarts_the_cooldown():
    cluster, _ = idle_cluster()
    cluster.run(allocate(cpu=1000, duration_ms=1))
    cluster.wait(COOLDOWN)
    cluster.scale("p")
    assert cluster.stages("p") == ["IDLE"]


def test_a_shorter_cooldown_applies_to_nodes_that_are_already_idle():
    cluster, _ = idle_cluster(cooldown_ms=DAY)
    cluster.run(elastic("p"), ScalePool("p"))
    cluster.wait(COOLDOWN)
    cluster.scale("p")
    assert cluster.stages("p") == []


def test_the_minimum_and_nodes_that_were_not_ordered_stay():
    cluster = PoolCluster(elastic("p", min_nodes=3), member("own", "p", cpu=4000))
    assert cluster.scale("p") == 2
    cluster.scale("p")
    cluster.wait(COOLDOWN)
    for minimum, left in ((3, 3), (2, 2), (0, 1)):
        cluster.run(elastic("p", min_nodes=minimum))
        cluster.scale("p")
        assert len(cluster.view("p").node_ids) == left
    assert cluster.view("p").node_ids == ("own",)


def test_an_order_that_never_arrives_is_replaced_only_after_its_removal():
    cluster = PoolCluster(elastic("p", max_nodes=1), waiting(cpu=1000))
    (late,) = cluster.order("p")
    cluster.wait(STARTUP)
    assert cluster.order("p") == cluster.order("p") == []
    cluster.run(node(late, cpu=4000))
    assert cluster.placed() == []
    cluster.run(ConfirmRemoval(late))
    (replacement,) = cluster.order("p")
    cluster.run(AbandonOrder(replacement))
    assert replacement != late
    assert cluster.removal_reasons() == ["TIMED_OUT", "FAILED"]


def test_a_node_that_has_arrived_cannot_be_abandoned_or_confirmed_as_removed():
    cluster, node_id = idle_cluster()
    cluster.run(AbandonOrder(node_id), ConfirmRemoval(node_id))
    assert cluster.stages("p") == ["IDLE"]


def test_a_provider_cannot_take_the_id_of_an_order():
    cluster = PoolCluster(elastic("p", min_nodes=1))
    (node_id,) = cluster.order("p")
    assert code_of(cluster.run(provider(node_id, db_connections=1))) == "WRONG_SCOPE"


def test_orders_skip_the_names_of_existing_nodes():
    cluster = PoolCluster(elastic("p", min_nodes=2))
    first = cluster.state.next_id
    cluster.run(node(f"p-{first + 1}", cpu=1000))
    assert cluster.order("p") == [f"p-{first + 2}", f"p-{first + 3}"]


def test_a_lost_node_is_replaced_and_removed():
    cluster, node_id = idle_cluster(min_nodes=1)
    cluster.run(commands.MarkLost(node_id))
    assert cluster.scale("p") == 1
    cluster.wait(COOLDOWN)
    cluster.scale("p")
    assert cluster.removal_reasons() == ["LOST"]


def test_a_node_that_is_moved_out_is_no_longer_managed():
    cluster, node_id = idle_cluster()
    cluster.run(MoveNodes((node_id,), ""))
    assert cluster.run(DeletePool("p")).status == DONE
    assert cluster.state.fleet.is_ready[cluster.state.fleet.row(node_id)]


def test_a_node_of_an_outgrown_template_is_replaced():
    cluster, _ = idle_cluster(max_nodes=1)
    cluster.run(elastic("p", cpu=8000, max_nodes=1), waiting(cpu=8000))
    cluster.wait(COOLDOWN)
    assert [cluster.scale("p"), cluster.scale("p")] == [0, 1]
    assert cluster.removal_reasons() == ["MISMATCHED"]
    assert len(cluster.placed()) == 1


def test_nodes_smaller_than_the_template_do_not_drive_the_pool_to_its_maximum():
    cluster = PoolCluster(elastic("p", min_nodes=3))
    cluster.run(*[node(each, cpu=3900) for each in cluster.order("p")])
    cluster.run(elastic("p"), waiting(cpu=4000))
    assert cluster.order("p") == []
    assert cluster.view("p").size.desired == 1


def test_only_an_elastic_pool_scales_and_it_keeps_its_template_while_it_has_orders():
    cluster = PoolCluster(pool("fixed"), elastic("p", min_nodes=1), ScalePool("p"))
    for name in ("fixed", "missing"):
        assert code_of(cluster.run(ScalePool(name))) == "UNKNOWN_POOL"
    for command in (pool("p"), DeletePool("p")):
        assert code_of(cluster.run(command)) == "POOL_IN_USE"


# Reservations


def tomorrow(**settings):
    return reserve(cpu=4000, pool="p", start_ms=DAY, duration_ms=HOUR, **settings)


def test_a_reservation_gets_its_nodes_one_startup_time_ahead():
    cluster = PoolCluster(elastic("p", max_nodes=2), tomorrow(nodes=2))
    assert code_of(cluster.run(tomorrow())) == "NO_CAPACITY"
    cluster.now_ms = DAY - STARTUP - 1
    assert cluster.scale("p") == 0
    cluster.wait(1)
    cluster.run(waiting("b", cpu=4000, priority=commands.CRITICAL))
    assert cluster.scale("p") == 2
    assert not cluster.state.reservations.at_risk
    assert cluster.placed() == []


def test_a_new_node_goes_to_the_reservation_that_starts_first():
    cluster = PoolCluster(elastic("p"), tomorrow(priority=commands.CRITICAL))
    soon = cluster.run(reserve(cpu=4000, pool="p", start_ms=STARTUP, duration_ms=DAY))
    assert cluster.scale("p") == 1
    assert cluster.values(events.ReservationMoved, "reservation_id") == [soon.subject]


def test_growth_is_not_promised_twice():
    cluster = PoolCluster(elastic("p", max_nodes=1))
    cluster.run(reserve(cpu=2000, pool="p", start_ms=DAY + HOUR, duration_ms=HOUR), tomorrow())
    across_both = reserve(cpu=1000, pool="p", start_ms=DAY, duration_ms=2 * HOUR)
    assert code_of(cluster.run(across_both)) == "NO_CAPACITY"


def test_a_distant_reservation_does_not_keep_an_idle_node():
    cluster, _ = idle_cluster(max_nodes=1)
    cluster.run(tomorrow())
    cluster.wait(COOLDOWN)
    cluster.order("p")
    assert cluster.values(events.ReservationAtRisk, "reason") == [events.AWAITING_NODE]
    later = reserve(cpu=4000, pool="p", start_ms=2 * DAY, duration_ms=HOUR)
    assert cluster.run(later).status == DONE  # The retired node makes room for a new one.


@pytest.mark.parametrize("change", [elastic("p", cpu=2000), elastic("p", max_nodes=0)])
def test_a_reservation_keeps_a_node_that_the_pool_could_not_replace(change):
    cluster, _ = idle_cluster()
    cluster.run(tomorrow(), change)
    cluster.wait(COOLDOWN + MINUTE)
    cluster.scale("p")
    assert cluster.removal_reasons() == []


@pytest.mark.parametrize("change", [pool("p"), elastic("p", cpu=2000), elastic("p", max_nodes=1)])
def test_a_pool_cannot_shrink_below_the_reservations_that_wait_for_it(change):
    cluster = PoolCluster(elastic("p"), tomorrow(nodes=2))
    assert code_of(cluster.run(change)) == "POOL_IN_USE"
    assert cluster.run(elastic("p", max_nodes=2)).status == DONE
