"""The client sends a placement term only to a cluster that knows it."""

import asyncio

import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2, simulation_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.client.rpc.newer_terms import RULES_BY_TERM
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.required_rules import ADDED_FIELDS
from raftalloc.errors import Rejected, Unavailable

ROLES = allocator_pb2.AllocateRequest(terms={"roles": [{"count": 1}]})
POOL = allocator_pb2.AllocateRequest(terms={"pool": "gpu"})


class Replica:
    """Returns the given statuses in turn, repeating the last, and records the methods called."""

    def __init__(self, *statuses):
        self.statuses = list(statuses)
        self.methods = []

    async def unary(self, method, request, response_type, **_):
        self.methods.append(method.rpartition("/")[2])
        await asyncio.sleep(0)
        if response_type is admin_pb2.StatusResponse:
            return self.statuses.pop(0) if self.statuses[1:] else self.statuses[0], {}
        if response_type is allocator_pb2.OpenSessionResponse:
            return response_type(session=1), {}
        return response_type(), {}

    async def duplex(self, method, requests, response_type, **_):
        async for _ in requests:
            self.methods.append(method.rpartition("/")[2])
            yield response_type()


def status(rules_version, *, supported=0, role="leader", replicas=3):
    return admin_pb2.StatusResponse(
        rules_version=rules_version,
        rules_supported=supported or rules_version,
        role=role,
        replicas=[{}] * replicas,
    )


async def stream_of(item):
    yield item


def batch_of(request):
    return allocator_pb2.ApplyRequest(forms=[request], form=[1])


CALLS = {
    "allocate": lambda client: client.allocator.allocate(ROLES),
    "allocate_many": lambda client: client.allocator.allocate_many([POOL, ROLES]),
    "allocate_batch": lambda client: client.allocator.allocate_batch(
        allocator_pb2.AllocateBatchRequest(requests=[POOL, ROLES])
    ),
    "allocate_stream": lambda client: anext(client.allocator.allocate_stream(stream_of(ROLES))),
    "apply_stream": lambda client: anext(client.allocator.apply_stream(stream_of(batch_of(ROLES)))),
    "explain": lambda client: client.allocator.explain(allocator_pb2.ExplainRequest(request=ROLES)),
    "what_if": lambda client: client.simulation.what_if(
        simulation_pb2.WhatIfRequest(steps=[{"advance_ms": 1}, {"allocate": ROLES}])
    ),
}


def test_table_has_every_term_that_was_added_since_the_first_release():
    added = {
        path.removeprefix("terms."): version
        for version, commands in ADDED_FIELDS.items()
        for path in commands.get(Allocate, ())
        if path.startswith("terms.")
    }
    del added["constrains_providers"]  # The state machine sets it.
    del added["card_range"]  # Likewise.
    del added["gpu_memory_mib"]  # It is outside `Terms`, so every release rejects it.
    del added["has_subpriority"]  # The message has field presence instead.
    assert added == RULES_BY_TERM
    assert set(RULES_BY_TERM) <= set(types_pb2.Terms.DESCRIPTOR.fields_by_name)


@pytest.mark.parametrize("name", CALLS)
def test_newer_term_is_not_sent_during_a_rolling_upgrade(run, name):
    replica = Replica(status(2, supported=4))

    async def scenario():
        with pytest.raises(Rejected) as raised:
            await CALLS[name](Client(transport=replica))
        assert raised.value.code == "RULES_UNKNOWN"
        assert raised.value.field == "terms.roles"

    run(scenario())
    assert replica.methods == ["Status"]


@pytest.mark.parametrize(
    ("request_sent", "statuses", "status_calls"),
    [
        pytest.param(POOL, [status(1)], 0, id="term of the first release"),
        pytest.param(ROLES, [status(3)], 1, id="supported"),
        pytest.param(ROLES, [status(2, role="follower"), status(3)], 2, id="lagging follower"),
    ],
)
def test_concurrent_requests_share_the_check(run, request_sent, statuses, status_calls):
    replica = Replica(*statuses)

    async def scenario():
        allocator = Client(transport=replica).allocator
        await asyncio.gather(*(allocator.allocate(request_sent) for _ in range(10)))

    run(scenario())
    assert replica.methods.count("Status") == status_calls
    assert replica.methods.count("Allocate") == 10


def test_lone_replica_that_knows_the_term_decides_by_itself(run):
    replica = Replica(status(2, supported=3, replicas=1))
    run(Client(transport=replica).allocator.allocate(ROLES))
    assert replica.methods[-1] == "Allocate"


def test_term_is_sent_once_the_rules_are_raised(run):
    replica = Replica(status(2), status(3))

    async def scenario():
        allocator = Client(transport=replica).allocator
        with pytest.raises(Rejected):
            await allocator.allocate(ROLES)
        await allocator.allocate(ROLES)

    run(scenario())
    assert replica.methods[-1] == "Allocate"


def test_check_ends_with_the_timeout_of_the_call(run):
    class SilentReplica:
        async def unary(self, *_, **__):
            await asyncio.Event().wait()

    with pytest.raises(Unavailable, match="before the request was sent"):
        run(Client(transport=SilentReplica()).allocator.allocate(ROLES, timeout=0.01))
