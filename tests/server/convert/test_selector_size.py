"""A request's selectors have a size limit, and the caches that keep them have one too."""

import pytest

from raftalloc import InvalidRequest
from raftalloc.api.v1 import allocator_pb2
from raftalloc.api.v1.reservations_pb2 import ReserveRequest
from raftalloc.core.evolve.housekeeping import CACHED_SELECTOR_CHARACTERS_MAX
from raftalloc.core.model import commands, nested
from raftalloc.core.model.events import Granted
from raftalloc.server.convert.requests import SELECTOR_BYTES_MAX, parse_allocate
from raftalloc.server.convert.reservations import parse_reserve
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness


def exclusions(count, length, prefix=""):
    values = [f"{prefix}-{number}".ljust(length, "x") for number in range(count)]
    return {"key": "node_id", "operator": "OPERATOR_NOT_IN", "values": values}


def parse(**fields):
    request = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1}, **fields)
    return parse_allocate(request, commands.BEST_FIT)


def test_longest_list_of_ordinary_node_names_is_accepted():
    assert len(parse(constraints=[exclusions(64, 63)]).constraints[0].values) == 64


ROLES = [{"count": 1, "resources": {"cpu": 1}, "constraints": [exclusions(20, 250)]}] * 2


@pytest.mark.parametrize(
    ("fields", "blamed"),
    [
        ({"constraints": [exclusions(64, 250)]}, "constraints"),
        ({"count": 3, "gang": True, "terms": {"roles": ROLES}}, "terms"),
    ],
)
def test_larger_selectors_are_refused_with_the_limit(fields, blamed):
    with pytest.raises(InvalidRequest, match=f"maximum is {SELECTOR_BYTES_MAX}") as raised:
        parse(**fields)
    assert raised.value.field == blamed


def test_caches_forget_large_requests_that_have_ended():
    """These are larger than new requests may be, as stored ones can be."""
    harness = Harness(node("n", cpu=1), replicas=None)
    characters = 15 * 64 * 250
    capacity = CACHED_SELECTOR_CHARACTERS_MAX // characters + 1
    for number in range(4 * capacity):
        values = tuple(exclusions(64, 250, prefix=number)["values"])
        constraints = tuple(
            commands.Constraint(f"k{key}", commands.NOT_IN, values) for key in range(15)
        )
        harness.submit(allocate(cpu=1, constraints=constraints))
        harness.release(harness.last_events(Granted)[0].allocation_id)
    assert len(harness.state.caches.demands) <= capacity
    assert nested.encode_nested.cache_info().currsize <= 2 * capacity


@pytest.mark.parametrize(
    "fields", [{"earliest": True}, {"on_trigger": "go"}, {"id": 7, "start_ms": 1}]
)
def test_reservations_and_their_changes_have_the_same_limit(fields):
    def reserve(*constraints):
        settings = {"resources": {"cpu": 1}, "duration_ms": 1_000, "constraints": constraints}
        return parse_reserve(ReserveRequest(workflow_id="w", **settings, **fields))

    assert reserve(exclusions(64, 63)).constraints
    with pytest.raises(InvalidRequest, match=f"maximum is {SELECTOR_BYTES_MAX}") as raised:
        reserve(exclusions(64, 250))
    assert raised.value.field == "constraints"
