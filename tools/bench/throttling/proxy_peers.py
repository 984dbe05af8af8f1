"""The other servers of the proxy benchmark: an instant provider, and a bare pass-through."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiohttp
import uvloop
from aiohttp import web

from raftalloc.runtime.memory import pace_garbage_collection
from raftalloc.security.https import HttpsCertificate
from raftalloc.server.transport.descriptors import raise_descriptor_limit
from tools.bench.support.children import serve_commands

COMPLETION: Final = (
    b'{"id":"1","object":"chat.completion","model":"mock","choices":[{"index":0,"finish_reason":'
    b'"stop","message":{"role":"assistant","content":"%s"}}],"usage":{"prompt_tokens":250,'
    b'"completion_tokens":100,"total_tokens":350}}' % (b"abc " * 100)
)
EVENT: Final = b'data: {"choices":[{"index":0,"delta":{"content":"abc "}}]}\n\n'

_next_event = asyncio.Event()


async def provide(request: web.Request) -> web.StreamResponse:
    """Answer at once, or with a stream that continues on command."""
    if b'"stream"' not in await request.content.read():
        return web.Response(body=COMPLETION, content_type="application/json")
    stream = web.StreamResponse(headers={"content-type": "text/event-stream"})
    await stream.prepare(request)
    while True:
        await stream.write(EVENT)
        await _next_event.wait()


async def pass_through(session: aiohttp.ClientSession, request: web.Request) -> web.StreamResponse:
    """Forward a request and stream its response, without looking at either."""
    body = await request.read()
    async with session.post(request.rel_url, headers=request.headers, data=body) as response:
        stream = web.StreamResponse(status=response.status, headers=response.headers)
        await stream.prepare(request)
        async for chunk in response.content.iter_any():
            await stream.write(chunk)
        return stream


async def handle(command: str, arguments: dict[str, Any]) -> str:
    """Send an event on every stream, or start a server and return its URL."""
    if command == "continue":
        _next_event.set()
        _next_event.clear()
        return ""
    handler, tls = provide, None
    if command == "bare":
        handler = partial(pass_through, aiohttp.ClientSession(arguments["upstream"]))
    if "tls" in arguments:
        tls = HttpsCertificate(*map(Path, arguments["tls"])).get_context()
    handlers = web.Server(handler, access_log=None, handler_cancellation=True)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(handlers, "127.0.0.1", 0, ssl=tls, backlog=2048)
    return f"{'https' if tls else 'http'}://127.0.0.1:{server.sockets[0].getsockname()[1]}"


if __name__ == "__main__":
    raise_descriptor_limit()
    pace_garbage_collection()
    uvloop.run(serve_commands(handle))
