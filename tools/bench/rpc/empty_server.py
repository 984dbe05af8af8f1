"""A grpc.aio server with TLS that answers empty calls: the minimum cost of a call in Python."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from typing import Any

import grpc

from raftalloc.cli.replicas.ports import HOST
from raftalloc.security.contexts import PemReloader
from raftalloc.security.files import TlsFiles
from raftalloc.server.transport.descriptors import raise_descriptor_limit
from raftalloc.server.transport.grpc_server import build_server_credentials
from tools.bench.support.children import own_cpu_seconds, serve_commands


async def main(options: dict[str, Any]) -> None:
    """Serve until stdin closes, reporting the port or the CPU time on request."""

    async def call(request: bytes, _context: Any) -> bytes:
        return request

    async def stream(requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    raise_descriptor_limit()
    server = grpc.aio.server()
    handlers: Any = {
        "Call": grpc.unary_unary_rpc_method_handler(call),
        "Stream": grpc.stream_stream_rpc_method_handler(stream),
    }
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("empty.Empty", handlers),)
    )
    credentials = build_server_credentials(PemReloader(TlsFiles(*options["tls"])))
    port = server.add_secure_port(f"{HOST}:0", credentials)
    await server.start()

    async def handle(command: str, _arguments: dict[str, Any]) -> Any:
        return port if command == "port" else own_cpu_seconds()

    await serve_commands(handle)
    await server.stop(None)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
