"""The client stubs match the protos."""

import inspect
import re
from annotationlib import Format
from unittest.mock import AsyncMock

import pytest
from google.protobuf.message_factory import GetMessageClass

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.client import Client
from raftalloc.server.rpc import READ, SERVICES

METHODS = [method for service in SERVICES.values() for method in service.methods]
UNARY = [method for method in METHODS if not method.server_streaming]
SESSION = 7


def find_stub(client, method):
    service = getattr(client, method.containing_service.name.lower())
    return getattr(service, re.sub(r"(?<!^)(?=[A-Z])", "_", method.name).lower())


def annotation(message):
    """Return the name of a message type as the stubs write it, such as `fleet_pb2.Node`."""
    module = message.file.name.rpartition("/")[2].removesuffix(".proto")
    return f"{module}_pb2.{message.name}"


def respond(_path, _request, response_type, **_options):
    if response_type is allocator_pb2.OpenSessionResponse:
        return response_type(session=SESSION), {}
    return response_type(), {}


@pytest.fixture
def transport():
    return AsyncMock(unary=AsyncMock(side_effect=respond))


# The client has no stubs for bidirectional streams. Its transport uses Multiplex.
@pytest.mark.parametrize(
    "method",
    [each for each in METHODS if not each.client_streaming],
    ids=lambda each: each.full_name,
)
def test_stub_declares_the_types_of_its_rpc(method, transport):
    stub = find_stub(Client(transport=transport), method)
    signature = inspect.signature(stub, annotation_format=Format.STRING)
    request, response = annotation(method.input_type), annotation(method.output_type)
    assert signature.parameters["request"].annotation in (request, f"{request} | None")
    if method.server_streaming:
        response = f"AsyncGenerator[{response}]"
    assert signature.return_annotation == response


@pytest.mark.parametrize("method", UNARY, ids=lambda each: each.full_name)
def test_stub_calls_its_rpc(method, transport, run):
    request_type = GetMessageClass(method.input_type)
    client = Client(transport=transport)
    stub = find_stub(client, method)
    arguments = {"stale": True} if "stale" in inspect.signature(stub).parameters else {}

    async def call():
        async with client:  # Its exit makes a call too, to close the session.
            return await stub(request_type(), **arguments), transport.unary.call_args

    response, ((path, sent, _), options) = run(call())
    assert type(response) is GetMessageClass(method.output_type)
    assert path == f"/{method.containing_service.full_name}/{method.name}"
    assert type(sent) is request_type
    assert ((READ, "any") in options.get("metadata", ())) == ("stale" in arguments)
    if "idempotency" in method.input_type.fields_by_name:
        assert sent.idempotency.session == SESSION, "a retry would repeat this write"
