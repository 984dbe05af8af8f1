"""Fake gRPC replicas with handlers that each test supplies."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.replicas.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

PREFIX = "/raftalloc.api.v1."


def _method_types() -> dict[str, Any]:
    """Map each method path to its message types and whether its response is a stream."""
    from google.protobuf import message_factory

    from raftalloc.api.v1 import (
        admin_pb2,
        events_pb2,
        fleet_pb2,
        quotas_pb2,
        reservations_pb2,
        throttle_pb2,
        usage_pb2,
    )

    types: dict[str, Any] = {}
    for module in (
        admin_pb2,
        allocator_pb2,
        events_pb2,
        fleet_pb2,
        quotas_pb2,
        reservations_pb2,
        throttle_pb2,
        usage_pb2,
    ):
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                types[f"/{service.full_name}/{method.name}"] = (
                    message_factory.GetMessageClass(method.input_type),
                    message_factory.GetMessageClass(method.output_type),
                    method.server_streaming,
                )
    return types


@dataclass
class FakeReplica:
    """A gRPC server that records its requests in `received`.

    `handlers` maps a method, such as "Allocator/Allocate", to a function of (request, context).
    """

    port: int = field(default_factory=lambda: free_ports(1)[0])
    handlers: dict[str, Callable[..., Any]] = field(default_factory=dict)
    received: list[tuple[str, Any]] = field(default_factory=list)
    metadata: list[dict[str, Any]] = field(default_factory=list)
    leader: str = ""
    server: Any = None
    handler_tasks: set[asyncio.Task[Any]] = field(default_factory=set)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def requests(self, method: str) -> list[Any]:
        return [request for name, request in self.received if name == method]

    async def start(self) -> None:
        self.server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        self.server.add_generic_rpc_handlers((_Handlers(self),))
        self.server.add_insecure_port(f"127.0.0.1:{self.port}")
        await self.server.start()

    async def stop(self) -> None:
        await self.server.stop(None)
        # gRPC cancels the handlers of ended calls in its own time, which is late on a busy machine.
        others = self.handler_tasks - {asyncio.current_task()}
        if unfinished := [task for task in others if task.cancel()]:
            await asyncio.wait(unfinished)


class _Handlers(grpc.GenericRpcHandler):
    def __init__(self, replica: FakeReplica) -> None:
        self.replica = replica
        self.types = _method_types()

    def service(self, details: Any) -> Any:
        if details.method not in self.types:
            return None
        request_type, response_type, streams_out = self.types[details.method]
        name = details.method.removeprefix(PREFIX)
        handler = self.replica.handlers.get(name)
        if handler is None:
            return None
        codec = {
            "request_deserializer": request_type.FromString,
            "response_serializer": response_type.SerializeToString,
        }
        if streams_out:
            return grpc.unary_stream_rpc_method_handler(
                self._recording(name, handler, True), **codec
            )
        return grpc.unary_unary_rpc_method_handler(self._recording(name, handler, False), **codec)

    def _recording(
        self, name: str, handler: Callable[..., Any], streams: bool
    ) -> Callable[..., Any]:
        replica = self.replica

        def record(request: Any, context: Any) -> None:
            replica.handler_tasks.add(asyncio.current_task())
            replica.received.append((name, request))
            replica.metadata.append(dict(context.invocation_metadata()))
            if replica.leader:
                context.set_trailing_metadata((("raftalloc-leader", replica.leader),))

        async def unary(request: Any, context: Any) -> Any:
            record(request, context)
            return await handler(request, context)

        async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
            record(request, context)
            async for each in handler(request, context):
                yield each

        return streaming if streams else unary


@contextlib.asynccontextmanager
async def _replicas(count: int) -> AsyncIterator[list[FakeReplica]]:
    cluster = [FakeReplica() for _ in range(count)]
    for replica in cluster:
        replica.handlers["Allocator/OpenSession"] = open_session
        await replica.start()
    try:
        yield cluster
    finally:
        for replica in cluster:
            await replica.stop()


async def open_session(request: Any, context: Any) -> Any:
    return allocator_pb2.OpenSessionResponse(session=7)


@pytest.fixture
def replicas() -> Callable[[int], contextlib.AbstractAsyncContextManager[list[FakeReplica]]]:
    """`async with replicas(3) as cluster` starts fake replicas that only open sessions."""
    return _replicas


async def fail_with(context: Any, error: Exception, leader: str = "") -> None:
    """End the call with the status that a real replica sends for `error`."""
    from raftalloc.server.status import error_to_status

    status = error_to_status(error)
    extra = (("raftalloc-leader", leader),) if leader else ()
    await context.abort(status.code, status.text, (*status.trailing, *extra))


@pytest.fixture
def fail() -> Callable[..., Awaitable[None]]:
    return fail_with
