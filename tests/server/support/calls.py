"""Call RPCs by short names, such as `Allocator/Allocate`."""

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest
from google.protobuf.message_factory import GetMessageClass

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.errors import Rejected
from raftalloc.server.embedded import open_embedded
from raftalloc.server.rpc import SERVICES
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping
    from pathlib import Path

    from google.protobuf.message import Message

    from raftalloc.client.rpc.transport import Transport
    from raftalloc.server.embedded import LocalTransport

PACKAGE = "raftalloc.api.v1"


def response_class(name: str) -> Any:
    """Return the response class of an RPC."""
    service, _, method = name.partition("/")
    descriptor = SERVICES[f"{PACKAGE}.{service}"].methods_by_name[method]
    return GetMessageClass(descriptor.output_type)


async def call_rpc(transport: Transport, name: str, request: Any, **metadata: str) -> Any:
    """Make a unary call and return its response."""
    response, _ = await call_with_trailers(transport, name, request, **metadata)
    return response


async def call_with_trailers(
    transport: Transport, name: str, request: Any, **metadata: str
) -> tuple[Any, Mapping[str, str | bytes]]:
    """Return the response and its trailing metadata. Keyword arguments become request metadata."""
    pairs = [(key.replace("_", "-"), value) for key, value in metadata.items()]
    return await transport.unary(
        f"/{PACKAGE}.{name}", request, response_class(name), timeout=WAIT_TIMEOUT_S, metadata=pairs
    )


async def register(transport: Transport, *, cpu: int = 8_000, memory: int = 16_384) -> None:
    """Register the static node `n1`, and the provider `api` with 1000 requests/min."""
    node = fleet_pb2.RegisterNodeRequest(
        node_id="n1", capacity={"cpu": cpu, "memory": memory}, static=True
    )
    provider = fleet_pb2.RegisterNodeRequest(
        node_id="api", provider=True, capacity={"api_quota": 1_000_000}, static=True
    )
    await call_rpc(transport, "Fleet/RegisterNode", node)
    await call_rpc(transport, "Fleet/RegisterNode", provider)


def allocate_request(**fields: Any) -> allocator_pb2.AllocateRequest:
    """Build a request that defaults to one core for agent a_1 of workflow w."""
    defaults = {"agent_id": "a_1", "workflow_id": "w", "resources": {"cpu": 1_000}}
    return allocator_pb2.AllocateRequest(**{**defaults, **fields})


@asynccontextmanager
async def embedded_transport(path: Path) -> AsyncIterator[LocalTransport]:
    """Open an embedded replica in `path`/data and yield its transport."""
    replica = await open_embedded(path / "data")
    try:
        yield replica.transport
    finally:
        await replica.close()


async def expect_rejection(transport: LocalTransport, name: str, request: Message) -> Rejected:
    """Assert that the call is rejected with a remedy, and return the rejection."""
    with pytest.raises(Rejected) as caught:
        await call_rpc(transport, name, request)
    assert caught.value.remedy
    return caught.value
