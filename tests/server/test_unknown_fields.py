"""An unknown field is rejected with its path, at any depth and however the request arrives."""

from contextlib import aclosing

import pytest
from google.protobuf.message_factory import GetMessageClass

from raftalloc.api import multiplex
from raftalloc.api.v1 import allocator_pb2, events_pb2, quotas_pb2, usage_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.server import unknown_fields
from raftalloc.server.rpc import SERVICES, Call
from tests.server.auth.support import open_harness
from tests.server.support.calls import allocate_request, call_rpc, register

UNKNOWN_FIELD = b"\xc0\x3e\x01"  # field 1000, varint 1
METHODS = {
    f"/{service.full_name}/{method.name}": method
    for service in SERVICES.values()
    for method in service.methods
}
APPLY = "/raftalloc.api.v1.Allocator/Apply"
ALLOCATE_STREAM = "/raftalloc.api.v1.Allocator/AllocateStream"


def message_paths(descriptor, ancestors=()):
    """Yield the fields that lead to each message in a request, starting with () for itself."""
    yield ()
    for field in descriptor.fields:
        child = field.message_type
        if child is None or child in (*ancestors, descriptor):
            continue
        if child.GetOptions().map_entry:
            assert child.fields_by_name["value"].message_type is None, "the search skips maps"
            continue
        for rest in message_paths(child, (*ancestors, descriptor)):
            yield (field, *rest)


def invalid_requests(descriptor):
    """Yield a request for each place that an unknown field can have, and the field's path."""
    for fields in message_paths(descriptor):
        request = message = GetMessageClass(descriptor)()
        prefix = ""
        for field in fields:
            message = getattr(message, field.name)
            prefix += field.name
            if field.is_repeated:
                message = message.add()
                prefix += "[0]"
            prefix += "."
        message.MergeFromString(UNKNOWN_FIELD)
        yield request, f"{prefix}field 1000"


def with_unknown_term():
    request = allocate_request(resources={"cpu": 1})
    request.terms.MergeFromString(UNKNOWN_FIELD)
    return request


async def stream_of(*items):
    for item in items:
        yield item


async def send(dispatcher, path, request):
    """Send a serialized request as the gRPC server does, and return the first response."""
    rpc = dispatcher.rpcs[path]
    data = request.SerializeToString()
    if rpc.client_streams:
        responses = dispatcher.duplex(rpc, stream_of(data), Call())
    elif rpc.server_streams:
        responses = dispatcher.stream(rpc, data, Call())
    else:
        return await dispatcher.unary(rpc, data, Call())
    async with aclosing(responses):
        return await anext(responses)


async def rejected_field(call):
    with pytest.raises(InvalidRequest) as raised:
        await call
    return raised.value.field


@pytest.fixture
def serve(run):
    async def main(scenario):
        async with open_harness() as harness:
            await register(harness.replica.transport)
            await scenario(harness, harness.replica._replica.dispatcher)

    return lambda scenario: run(main(scenario))


def test_every_message_of_every_request_is_checked(serve):
    async def scenario(_, dispatcher):
        for path, method in METHODS.items():
            if path == multiplex.PATH:  # See transport/test_multiplex.py.
                continue
            for request, field in invalid_requests(method.input_type):
                is_form = path == APPLY and field.startswith("forms")
                is_streamed_batch = path == ALLOCATE_STREAM and field.startswith("columns.forms")
                if not (is_form or is_streamed_batch):
                    expected = field.removeprefix("columns.") if path == ALLOCATE_STREAM else field
                    assert await rejected_field(send(dispatcher, path, request)) == expected, path

    serve(scenario)


@pytest.mark.parametrize("rows", [1, 100], ids=["row by row", "columnar"])
def test_unknown_field_in_a_form_fails_only_its_rows(serve, rows):
    async def scenario(_, dispatcher):
        valid = allocate_request(resources={"cpu": 1})
        for form, field in invalid_requests(valid.DESCRIPTOR):
            if form.HasField("idempotency"):  # A form must not have this field at all.
                field = "idempotency"
            batch = allocator_pb2.ApplyRequest(forms=[valid, form], form=[1] * rows + [2])
            response = allocator_pb2.ApplyResponse.FromString(await send(dispatcher, APPLY, batch))
            (failed,) = response.others
            assert failed.row == rows
            assert failed.failure.rejection.field == field

    serve(scenario)


@pytest.mark.parametrize("part", ["terms", "idempotency"])
@pytest.mark.parametrize("rows", [1, 100], ids=["row by row", "columnar"])
def test_cached_request_does_not_hide_an_unknown_field(serve, part, rows):
    async def scenario(harness, _):
        transport = harness.replica.transport
        valid = allocate_request(resources={"cpu": 1})
        await call_rpc(transport, "Allocator/Allocate", valid)
        invalid = allocate_request(resources={"cpu": 1})
        getattr(invalid, part).MergeFromString(UNKNOWN_FIELD)
        batch = allocator_pb2.AllocateBatchRequest(requests=[*[valid] * rows, invalid])
        for _ in range(2):
            single_call = call_rpc(transport, "Allocator/Allocate", invalid)
            assert await rejected_field(single_call) == f"{part}.field 1000"
            batch_call = call_rpc(transport, "Allocator/AllocateBatch", batch)
            assert await rejected_field(batch_call) == f"requests[{rows}].{part}.field 1000"
        usage = await call_rpc(transport, "Usage/Utilization", usage_pb2.UtilizationRequest())
        assert usage.active_allocations == 1

    serve(scenario)


def test_historical_read_is_checked(serve):
    async def scenario(harness, _):
        request = allocator_pb2.ExplainRequest(request=with_unknown_term(), at_index=1)
        field = await rejected_field(harness.admin.allocator.explain(request))
        assert field == "request.terms.field 1000"

    serve(scenario)


def test_later_message_of_a_stream_is_checked(serve):
    async def scenario(_, dispatcher):
        invalid = events_pb2.WatchManyRequest.FromString(UNKNOWN_FIELD)
        messages = stream_of(b"", invalid.SerializeToString())
        rpc = dispatcher.rpcs["/raftalloc.api.v1.Events/WatchMany"]
        with pytest.raises(InvalidRequest, match="field 1000"):
            async for _ in dispatcher.duplex(rpc, messages, Call()):
                pass

    serve(scenario)


def test_check_leaves_the_request_unchanged():
    """An embedded caller that sends the same object again must get the same error."""
    request = with_unknown_term()
    with pytest.raises(InvalidRequest, match=r"not a known field of raftalloc\.api\.v1\.Terms"):
        unknown_fields.reject_unknown_fields(request)
    assert request == with_unknown_term()


def test_path_is_found_in_the_longest_valid_list():
    request = quotas_pb2.ApplyQuotasRequest(nodes=[{"name": f"q{n}"} for n in range(10_000)])
    request.nodes[-1].allowance.MergeFromString(UNKNOWN_FIELD)
    with pytest.raises(InvalidRequest) as raised:
        unknown_fields.reject_unknown_fields(request)
    assert raised.value.field == "nodes[9999].allowance.field 1000"


def test_unknown_field_beyond_the_searched_items_is_still_rejected():
    request = quotas_pb2.ApplyQuotasRequest(nodes=[{}] * (unknown_fields.SEARCHED_ITEMS_MAX + 1))
    request.nodes[-1].MergeFromString(UNKNOWN_FIELD)
    with pytest.raises(InvalidRequest, match="has a nested field that is not known"):
        unknown_fields.reject_unknown_fields(request)


def test_huge_request_is_rejected_without_visiting_its_messages(monkeypatch):
    monkeypatch.delattr(unknown_fields, "_nested_messages")
    node = quotas_pb2.ApplyQuotasRequest(nodes=[{"name": "q" * 100}]).SerializeToString()
    request = quotas_pb2.ApplyQuotasRequest.FromString(node * 20_000)
    request.nodes[-1].MergeFromString(UNKNOWN_FIELD)
    with pytest.raises(InvalidRequest, match="has a nested field that is not known"):
        unknown_fields.reject_unknown_fields(request)
