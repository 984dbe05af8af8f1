"""Calls that arrive while the event loop is busy are taken in together."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # compiled, and has no types

from raftalloc.server.transport.accept_pool import (
    ACCEPTS_PER_METHOD,
    AcceptPool,
    find_incompatibilities,
)

if TYPE_CHECKING:
    from tests.conftest import Run

BUSY_S = 1.0


async def turns_of_calls(*, together: bool) -> list[int]:
    """In which turn of the loop each of as many calls began that arrived while it was busy."""
    turn, begun = 0, []

    async def call(request: bytes, _context: Any) -> bytes:
        begun.append(turn)
        return request

    server = grpc.aio.server()
    handlers: dict[str, Any] = {"Call": grpc.unary_unary_rpc_method_handler(call)}
    if together:
        accepting = AcceptPool(server, "some.Service", handlers)
    else:
        server.add_registered_method_handlers("some.Service", handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    if together:
        accepting.start()
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        ask: Any = channel.unary_unary("/some.Service/Call")
        await asyncio.to_thread(ask, b"first")
        begun.clear()
        answers = [ask.future(bytes([number])) for number in range(ACCEPTS_PER_METHOD)]
        time.sleep(BUSY_S)  # noqa: ASYNC251 - the loop is meant to be busy
        while len(begun) < ACCEPTS_PER_METHOD:
            turn += 1
            await asyncio.sleep(0)
        found = [await asyncio.to_thread(answer.result) for answer in answers]
    await server.stop(None)
    if together:
        await accepting.wait_stopped()
    assert found == [bytes([number]) for number in range(ACCEPTS_PER_METHOD)]
    return begun


def test_calls_that_came_meanwhile_begin_in_few_turns_of_the_loop(run: Run):
    begun = run(turns_of_calls(together=True))
    assert len(set(begun)) < ACCEPTS_PER_METHOD // 2
    stock = run(turns_of_calls(together=False))
    assert len(set(stock)) > ACCEPTS_PER_METHOD // 2, (
        "grpc.aio does so by itself now: accepting.py can go"
    )


def test_what_is_used_inside_grpcio_is_as_it_was_read():
    assert find_incompatibilities() == []


def test_another_release_of_grpcio_is_noticed():
    async def other(_method_name: str) -> None: ...

    inside = SimpleNamespace(
        _handle_rpc=other,
        _schedule_rpc_coro=cygrpc._schedule_rpc_coro,
        AioServer=SimpleNamespace(),
    )
    assert find_incompatibilities(inside) == ["_handle_rpc", "AioServer._request_registered_call"]
