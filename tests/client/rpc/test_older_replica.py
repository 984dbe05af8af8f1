"""A field or method that a replica does not know is reported by name, with one remedy."""

import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2, events_pb2, fleet_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.client.rpc.status import UnknownMethod, from_row_failure
from raftalloc.errors import InvalidRequest
from raftalloc.server.unknown_fields import reject_top_level_unknown_fields

MESSAGE = "`{}` is not known to the replica; upgrade the replicas first"
UNKNOWN_FIELD = b"\xc0\x3e\x01"  # Field 1000.


def rejection_of(message_type, number, prefix=""):
    """Return a replica's error for an unknown field, with `number` in place of the real one."""
    with pytest.raises(InvalidRequest) as raised:
        reject_top_level_unknown_fields(message_type.FromString(UNKNOWN_FIELD), prefix)
    error = raised.value
    return InvalidRequest(error.field.replace("1000", str(number)), error.problem, error.remedy)


@pytest.fixture
def error_of_drain(run, replicas, fail):
    async def drain(error):
        async with replicas(1) as (replica,), Client([replica.address]) as client:
            replica.handlers["Fleet/Drain"] = lambda _request, context: fail(context, error)
            with pytest.raises(InvalidRequest) as raised:
                await client.fleet.drain(fleet_pb2.DrainRequest(node_id="n1", start_ms=1))
            assert len(replica.requests("Fleet/Drain")) == 1
            return raised.value

    return lambda error: run(drain(error))


def test_unknown_field_is_named(error_of_drain):
    error = error_of_drain(rejection_of(fleet_pb2.DrainRequest, 5))
    assert str(error) == "field 5: " + MESSAGE.format("start_ms")


def test_field_that_the_client_does_not_know_either_keeps_its_error(error_of_drain):
    sent = rejection_of(fleet_pb2.DrainRequest, 1000)
    assert str(error_of_drain(sent)) == str(sent)


def test_unknown_nested_field_of_a_batch_row_is_named():
    role = types_pb2.Terms.GangRole
    error = rejection_of(role, role.COUNT_FIELD_NUMBER, "terms.roles[1].")
    rejection = types_pb2.Rejection(field=error.field, message=error.problem)
    failure = allocator_pb2.Failure(error="InvalidRequest", rejection=rejection)
    assert str(from_row_failure(failure, "a:1")) == f"{error.field}: {MESSAGE.format('count')}"


CALLS = {
    "Fleet/ListNodes": lambda client: client.fleet.list_nodes(),
    "Fleet/Drain": lambda client: client.fleet.drain(fleet_pb2.DrainRequest(node_id="n1")),
    "Admin/Snapshot": lambda client: client.admin.snapshot(admin_pb2.SnapshotRequest()),
    "Events/Watch": lambda client: anext(client.events.watch(events_pb2.WatchRequest())),
}


@pytest.mark.parametrize("method", CALLS)
def test_unknown_method_is_named(run, replicas, method):
    async def scenario():
        async with replicas(1) as (replica,), Client([replica.address]) as client:
            with pytest.raises(UnknownMethod) as raised:
                await CALLS[method](client)
            assert str(raised.value) == f"{replica.address}: {MESSAGE.format(method)}"

    run(scenario())
