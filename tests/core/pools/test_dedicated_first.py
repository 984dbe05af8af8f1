"""A team fills its dedicated pool before the shared nodes."""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted, ReservationMade
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE, SetPool
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    PlacementSpec,
)
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import HOUR, Harness


def fleet(shared_cores, rules=RULES_VERSION):
    shared = (node(f"shared{number}", cpu=shared_cores) for number in (1, 2))
    own = (node(f"own{at}", cpu=32, attributes=((POOL_ATTRIBUTE, "own"),)) for at in (1, 2))
    return Harness(*shared, SetPool("own", dedicated_to=("a",)), *own, rules=rules)


def pools_of(harness, event_type=Granted):
    return [node_id[:-1] for node_id in harness.values(event_type, "node_id")]


@pytest.mark.parametrize("policy", [c.BEST_FIT, c.FIRST_FIT, c.SPREAD])
def test_requests_overflow_to_shared_nodes(policy):
    harness = fleet(16)
    harness.submit(allocate(cpu=16, count=5, policy=policy))
    assert pools_of(harness) == ["own"] * 4 + ["shared"]


def test_rules_4_take_the_tightest_node():
    harness = fleet(16, RULES_4)
    harness.submit(allocate(cpu=4))
    assert pools_of(harness) == ["shared"]


@pytest.mark.parametrize(
    ("layout", "shared_cores"), [(GANG_STRICT_PACK, 16), (GANG_STRICT_SPREAD, 64)]
)
def test_gang_with_a_layout_prefers_the_pool(layout, shared_cores):
    harness = fleet(shared_cores)
    harness.submit(allocate(cpu=4, count=2, gang=True, terms=PlacementSpec(gang_layout=layout)))
    assert pools_of(harness) == ["own", "own"]


@pytest.mark.parametrize("size", [{"cpu": 4}, {"nodes": 1}], ids=["cores", "whole node"])
def test_reservation_prefers_the_pool(size):
    harness = fleet(16)
    harness.submit(reserve(start_ms=HOUR, duration_ms=HOUR, **size))
    assert pools_of(harness, ReservationMade) == ["own"]
