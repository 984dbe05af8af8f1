"""The life of an elastic pool's nodes: orders, cooldowns and removal."""

import pytest

from raftalloc.core.model import commands, events
from raftalloc.core.model.fleet.pools import (
    AbandonOrder,
    ConfirmRemoval,
    DeletePool,
    MoveNodes,
    ScalePool,
)
from raftalloc.core.model.records import DONE, QUEUED
from tests.core.pools.harness import (
    COOLDOWN,
    STARTUP,
    PoolHarness,
    elastic,
    member,
    on,
    pool,
    waiting,
)
from tests.core.support.commands import allocate, code_of, node, provider, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE


def idle_cluster(**settings):
    """Return a cluster whose one ordered node has just begun its cooldown, and that node."""
    harness = PoolHarness(elastic("p", **settings))
    request = harness.submit(waiting(cpu=4000))
    harness.scale("p")
    harness.release(request.subject)
    harness.scale("p")
    return harness, harness.view("p").node_ids[0]


def test_a_request_waits_for_a_pool_without_nodes():
    harness = PoolHarness(elastic("p", attributes=(("zone", "a"),)))
    in_zone = (commands.Constraint("zone", commands.IN, ("a",)),)
    assert harness.submit(waiting(cpu=4000, constraints=in_zone, terms=on("p"))).status == QUEUED
    assert harness.view("p").is_scaling_due
    (node_id,) = harness.order("p")
    assert harness.order("p") == []
    harness.submit(node(node_id, cpu=4000))
    assert harness.placed() == [node_id]
    assert not harness.view("p").is_scaling_due


@pytest.mark.parametrize("request_", [waiting(cpu=4001), waiting(cpu=4000, count=5, gang=True)])
def test_request_beyond_the_maximum_pool_size_is_rejected(request_):
    assert code_of(PoolHarness(elastic("p")).submit(request_)) == "UNSATISFIABLE"


@pytest.mark.slow
def test_an_idle_node_is_removed_after_its_cooldown():
    harness, node_id = idle_cluster()
    harness.advance(COOLDOWN - 1)
    assert not harness.view("p").is_scaling_due
    harness.advance(1)
    harness.order("p")
    assert harness.stages("p") == ["REMOVING"]
    assert code_of(harness.submit(allocate(cpu=1000))) == "NO_CAPACITY"
    for command in (commands.Uncordon(node_id), MoveNodes((node_id,), "")):
        assert code_of(harness.submit(command)) == "NODE_STATE"
    assert [harness.submit(ConfirmRemoval(node_id)).count for _ in range(2)] == [1, 0]
    assert harness.view("p").size.total == 0


def test_the_briefest_use_restarts_the_cooldown():
    harness, _ = idle_cluster()
    harness.submit(allocate(cpu=1000, duration_ms=1))
    harness.advance(COOLDOWN)
    harness.scale("p")
    assert harness.stages("p") == ["IDLE"]


def test_a_shorter_cooldown_applies_to_nodes_that_are_already_idle():
    harness, _ = idle_cluster(cooldown_ms=DAY)
    harness.submit(elastic("p"), ScalePool("p"))
    harness.advance(COOLDOWN)
    harness.scale("p")
    assert harness.stages("p") == []


def test_the_minimum_and_nodes_that_were_not_ordered_stay():
    harness = PoolHarness(elastic("p", min_nodes=3), member("own", "p", cpu=4000))
    assert harness.scale("p") == 2
    harness.scale("p")
    harness.advance(COOLDOWN)
    for minimum, left in ((3, 3), (2, 2), (0, 1)):
        harness.submit(elastic("p", min_nodes=minimum))
        harness.scale("p")
        assert len(harness.view("p").node_ids) == left
    assert harness.view("p").node_ids == ("own",)


def test_an_order_that_never_arrives_is_replaced_only_after_its_removal():
    harness = PoolHarness(elastic("p", max_nodes=1), waiting(cpu=1000))
    (late,) = harness.order("p")
    harness.advance(STARTUP)
    assert harness.order("p") == harness.order("p") == []
    harness.submit(node(late, cpu=4000))
    assert harness.placed() == []
    harness.submit(ConfirmRemoval(late))
    harness.advance_to(harness.view("p").retry_ms)
    (replacement,) = harness.order("p")
    harness.submit(AbandonOrder(replacement))
    assert replacement != late
    assert harness.removal_reasons() == ["TIMED_OUT", "FAILED"]


def test_a_node_that_has_arrived_cannot_be_abandoned_or_confirmed_as_removed():
    harness, node_id = idle_cluster()
    harness.submit(AbandonOrder(node_id), ConfirmRemoval(node_id))
    assert harness.stages("p") == ["IDLE"]


def test_a_provider_cannot_take_the_id_of_an_order():
    harness = PoolHarness(elastic("p", min_nodes=1))
    (node_id,) = harness.order("p")
    assert code_of(harness.submit(provider(node_id, db_connections=1))) == "WRONG_SCOPE"


def test_orders_skip_the_names_of_existing_nodes():
    harness = PoolHarness(elastic("p", min_nodes=2))
    first = harness.state.next_id
    harness.submit(node(f"p-{first + 1}", cpu=1000))
    assert harness.order("p") == [f"p-{first + 2}", f"p-{first + 3}"]


def test_a_lost_node_is_replaced_and_removed():
    harness, node_id = idle_cluster(min_nodes=1)
    harness.submit(commands.MarkLost(node_id))
    assert harness.scale("p") == 1
    harness.advance(COOLDOWN)
    harness.scale("p")
    assert harness.removal_reasons() == ["LOST"]


def test_a_node_that_is_moved_out_is_no_longer_managed():
    harness, node_id = idle_cluster()
    harness.submit(MoveNodes((node_id,), ""))
    assert harness.submit(DeletePool("p")).status == DONE
    assert harness.state.fleet.is_ready[harness.state.fleet.row(node_id)]


def test_a_node_of_an_outgrown_template_is_replaced():
    harness, _ = idle_cluster(max_nodes=1)
    harness.submit(elastic("p", cpu=8000, max_nodes=1), waiting(cpu=8000))
    harness.advance(COOLDOWN)
    assert [harness.scale("p"), harness.scale("p")] == [0, 1]
    assert harness.removal_reasons() == ["MISMATCHED"]
    assert len(harness.placed()) == 1


def test_nodes_smaller_than_the_template_do_not_drive_the_pool_to_its_maximum():
    harness = PoolHarness(elastic("p", min_nodes=3), waiting(cpu=4000))
    harness.submit(*[node(each, cpu=3900) for each in harness.order("p")])
    harness.submit(elastic("p"))
    assert harness.order("p") == []
    assert harness.view("p").size.desired == 0


def test_only_an_elastic_pool_scales_and_it_keeps_its_template_while_it_has_orders():
    harness = PoolHarness(pool("fixed"), elastic("p", min_nodes=1), ScalePool("p"))
    for name in ("fixed", "missing"):
        assert code_of(harness.submit(ScalePool(name))) == "UNKNOWN_POOL"
    for command in (pool("p"), DeletePool("p")):
        assert code_of(harness.submit(command)) == "POOL_IN_USE"


# Reservations


def tomorrow(**settings):
    return reserve(cpu=4000, pool="p", start_ms=DAY, duration_ms=HOUR, **settings)


def test_a_reservation_gets_its_nodes_one_startup_time_ahead():
    harness = PoolHarness(elastic("p", max_nodes=2), tomorrow(nodes=2))
    assert code_of(harness.submit(tomorrow())) == "NO_CAPACITY"
    harness.now_ms = DAY - STARTUP - 1
    assert harness.scale("p") == 0
    harness.advance(1)
    harness.submit(waiting("b", cpu=4000, priority=commands.CRITICAL))
    assert harness.scale("p") == 2
    assert not harness.state.reservations.at_risk
    assert harness.placed() == []


def test_a_new_node_goes_to_the_reservation_that_starts_first():
    harness = PoolHarness(elastic("p"), tomorrow(priority=commands.CRITICAL))
    soon = harness.submit(reserve(cpu=4000, pool="p", start_ms=STARTUP, duration_ms=DAY))
    assert harness.scale("p") == 1
    assert harness.values(events.ReservationMoved, "reservation_id") == [soon.subject]


def test_growth_is_not_promised_twice():
    harness = PoolHarness(elastic("p", max_nodes=1))
    harness.submit(reserve(cpu=2000, pool="p", start_ms=DAY + HOUR, duration_ms=HOUR), tomorrow())
    across_both = reserve(cpu=1000, pool="p", start_ms=DAY, duration_ms=2 * HOUR)
    assert code_of(harness.submit(across_both)) == "NO_CAPACITY"


def test_a_distant_reservation_does_not_keep_an_idle_node():
    harness, _ = idle_cluster(max_nodes=1)
    harness.submit(tomorrow())
    harness.advance(COOLDOWN)
    harness.order("p")
    assert harness.values(events.ReservationAtRisk, "reason") == [events.AWAITING_NODE]
    later = reserve(cpu=4000, pool="p", start_ms=2 * DAY, duration_ms=HOUR)
    assert harness.submit(later).status == DONE  # The retired node makes room for a new one.


@pytest.mark.parametrize("change", [elastic("p", cpu=2000), elastic("p", max_nodes=0)])
def test_a_reservation_keeps_a_node_that_the_pool_could_not_replace(change):
    harness, _ = idle_cluster()
    harness.submit(tomorrow(), change)
    harness.advance(COOLDOWN + MINUTE)
    harness.scale("p")
    assert harness.removal_reasons() == []


@pytest.mark.parametrize("change", [pool("p"), elastic("p", cpu=2000), elastic("p", max_nodes=1)])
def test_a_pool_cannot_shrink_below_the_reservations_that_wait_for_it(change):
    harness = PoolHarness(elastic("p"), tomorrow(nodes=2))
    assert code_of(harness.submit(change)) == "POOL_IN_USE"
    assert harness.submit(elastic("p", max_nodes=2)).status == DONE
