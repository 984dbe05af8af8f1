"""The Calls service. `transport.multiplex` runs the calls on its streams."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import calls_pb2

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call


class CallsServicer:
    """See protos/raftalloc/api/v1/calls.proto."""

    async def Multiplex(
        self, _request: calls_pb2.MultiplexRequest, _call: Call
    ) -> calls_pb2.MultiplexResponse:
        """Accept a stream. Opening one is dispatched as a call, to authenticate and count it."""
        return calls_pb2.MultiplexResponse()
