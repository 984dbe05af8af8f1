"""Connection setup over a slow link."""

import asyncio
from typing import TYPE_CHECKING

import grpc
import pytest
from google.protobuf.wrappers_pb2 import StringValue

from raftalloc.client.rpc.transport import GrpcTransport
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from tests.conftest import Run

pytestmark = pytest.mark.slow

HANDSHAKE_DELAY_S = 2.1
"""Three round trips of 700 ms, as for a TLS connection over a satellite link."""


async def echo(request: bytes, _: object) -> bytes:
    return request


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
    finally:
        writer.close()


def test_the_first_call_survives_a_slow_handshake(run: Run):
    async def scenario() -> None:
        handlers = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", handlers)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        relayed = asyncio.Event()

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await asyncio.sleep(HANDSHAKE_DELAY_S)
            upstream, to_upstream = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(
                pipe(reader, to_upstream), pipe(upstream, writer), return_exceptions=True
            )
            relayed.set()

        async with await asyncio.start_server(relay, "127.0.0.1", 0) as proxy:
            transport = GrpcTransport(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
            try:
                response, _ = await transport.unary(
                    "/Test/Echo", StringValue(value="hello"), StringValue, timeout=WAIT_TIMEOUT_S
                )
            finally:
                await transport.close()
                await server.stop(None)
            await relayed.wait()
        assert response.value == "hello"

    run(scenario())
