"""The desired size of an elastic pool, and that waiting work starts once it is reached."""

import pytest

from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    Alternative,
    Spread,
)
from raftalloc.core.query.explanation.explain import explain
from tests.core.pools.harness import PoolHarness, elastic, member, on, waiting
from tests.core.support.commands import allocate, node, provider, quota, quota_with

ZONE_A, ZONE_B = (("zone", "a"),), (("zone", "b"),)
OWN_LABEL = ("agent", "a")


def gang(count, cpu=4000, **terms):
    return waiting(cpu=cpu, count=count, gang=True, terms=on("", **terms))


def rule(key, label=OWN_LABEL, *, anti=False):
    return on("", affinity=(Affinity(key, label, anti),))


CASES = {
    # Name: (commands, nodes to order, allocations once they have arrived)
    "mixed sizes": ([waiting(cpu=3000, count=2), waiting(cpu=1000, count=2)], 2, 4),
    "maximum": ([waiting(cpu=4000, count=9)], 4, 4),
    "quota": ([quota("a", cpu=8000), waiting(cpu=4000, count=4)], 2, 2),
    "shared parent quota": (
        [
            *(quota("team", cpu=8000), quota("a", "team"), quota("b", "team")),
            *(waiting("a", cpu=4000), waiting("b", cpu=4000, count=3)),
        ],
        2,
        2,
    ),
    "allocation count": ([quota_with("a", allocations_max=1), waiting(cpu=4000, count=3)], 1, 1),
    "agent limit": (
        [quota_with("a", agent_limits=(("cpu", 4000),))]
        + [waiting(agent, agent_type="a", cpu=4000, count=2) for agent in "xy"],
        2,
        2,
    ),
    "provider": (
        [provider("db", db_connections=2), waiting(cpu=4000, db_connections=1, count=4)],
        2,
        2,
    ),
    "other tenant": ([elastic("p", "audit"), node("n", cpu=1), waiting(cpu=1, count=2)], 0, 1),
    "whole gangs only": ([gang(3), gang(3), waiting("b", cpu=4000, count=3, gang=True)], 3, 3),
    "elastic gang": ([gang(6, gang_min=2)], 2, 2),
    "gang with fixed nodes": ([node("n1", cpu=4000), node("n2", cpu=4000), gang(5)], 3, 5),
    "gang with a half-used node": (
        [elastic("p", max_nodes=2), member("n", "p", cpu=4000), allocate(cpu=2000), gang(3, 2000)],
        1,
        4,
    ),
    "gangs on one node each": ([gang(3, 1000, gang_layout=GANG_STRICT_PACK)] * 4, 4, 12),
    "gang on separate nodes": ([gang(3, 1000, gang_layout=GANG_STRICT_SPREAD)], 3, 3),
    "gang in one zone": ([gang(2, gang_layout=GANG_STRICT_PACK, gang_key="zone")], 2, 2),
    "gang in too many zones": ([gang(2, gang_layout=GANG_STRICT_SPREAD, gang_key="zone")], 0, 0),
    "gang in a second zone": (
        [
            node("n", cpu=8000, attributes=ZONE_B),
            gang(2, gang_layout=GANG_STRICT_SPREAD, gang_key="zone"),
        ],
        1,
        2,
    ),
    "one per node": ([waiting(cpu=1, count=3, terms=rule("", anti=True))], 3, 3),
    "one per zone": ([waiting(cpu=4000, count=3, terms=rule("zone", anti=True))], 1, 1),
    "affinity to another zone": (
        [node("n", cpu=1, attributes=ZONE_B), waiting(cpu=1, count=2, terms=rule("zone"))],
        0,
        1,
    ),
    "affinity to the pool's zone": (
        [node("n", cpu=1, attributes=ZONE_A), waiting(cpu=1, count=2, terms=rule("zone"))],
        1,
        2,
    ),
    "affinity to a node": ([node("n", cpu=1), waiting(cpu=1, count=2, terms=rule(""))], 0, 1),
    "small node of the pool": ([member("n", "p", cpu=1000), waiting(cpu=4000)], 1, 1),
    "tainted node of the pool": (
        [member("n", "p", cpu=4000, taints=(("repair", ""),)), waiting(cpu=4000)],
        1,
        1,
    ),
    "GPU fractions": ([elastic("p", devices=("T4",) * 2), waiting(gpu=600, count=3)], 2, 3),
    "alternative": (
        [
            elastic("full", cpu=8000, max_nodes=0),
            waiting(cpu=8000, terms=on("", alternatives=(Alternative((("cpu", 4000),)),))),
        ],
        1,
        1,
    ),
    "quota is not kept for a full pool": (
        [
            *(elastic("full", max_nodes=1), member("n", "full", cpu=4000), allocate("b", cpu=4000)),
            *(quota("a", cpu=4000), waiting(cpu=4000, terms=on("full"))),
            waiting(cpu=4000, terms=on("p")),
        ],
        1,
        2,
    ),
}


@pytest.mark.parametrize(("setup", "nodes", "running"), CASES.values(), ids=CASES)
def test_the_pool_grows_by_what_waiting_work_can_use(setup, nodes, running):
    harness = PoolHarness(elastic("p", attributes=ZONE_A), *setup)
    assert harness.scale("p") == nodes
    assert len(harness.placed()) == running
    assert harness.order("p") == []


def test_the_largest_members_are_packed_first():
    harness = PoolHarness(elastic("p"), waiting(cpu=1000, count=2), waiting(cpu=3000, count=2))
    assert harness.view("p").size.desired == 2


@pytest.mark.parametrize("is_gang", [False, True])
def test_work_overflows_from_the_oldest_pool_to_the_next(is_gang):
    harness = PoolHarness(elastic("old"), elastic("new"), waiting(cpu=4000, count=6, gang=is_gang))
    assert len(harness.order("new")) == 2
    assert [harness.scale("old"), harness.scale("new")] == [4, 0]
    assert len(harness.placed()) == 6


def test_an_attribute_of_a_template_is_known_before_any_node_has_it():
    harness = PoolHarness(elastic("p", attributes=ZONE_A))
    request = allocate(cpu=1000, terms=on("p", spread=(Spread("zone", OWN_LABEL),)))
    assert explain(harness.state, request).never is None
