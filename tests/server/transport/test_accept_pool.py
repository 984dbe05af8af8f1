"""Calls that arrive while the event loop is busy are accepted together."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc._cython import cygrpc

from raftalloc.server.transport.accept_pool import (
    ACCEPTS_PER_METHOD,
    AcceptPool,
    find_incompatibilities,
)

BUSY_S = 1.0


async def start_iterations(*, pooled: bool) -> list[int]:
    """Send calls while the loop is blocked, and return the loop iteration in which each starts."""
    iteration, started = 0, []

    async def call(request: bytes, _context: Any) -> bytes:
        started.append(iteration)
        return request

    server = grpc.aio.server()
    handlers: dict[str, Any] = {"Call": grpc.unary_unary_rpc_method_handler(call)}
    if pooled:
        pool = AcceptPool(server, "some.Service", handlers)
    else:
        server.add_registered_method_handlers("some.Service", handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    if pooled:
        pool.start()
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub: Any = channel.unary_unary("/some.Service/Call")
        await asyncio.to_thread(stub, b"first")
        started.clear()
        futures = [stub.future(bytes([number])) for number in range(ACCEPTS_PER_METHOD)]
        time.sleep(BUSY_S)  # noqa: ASYNC251 - the loop is meant to be busy
        while len(started) < ACCEPTS_PER_METHOD:
            iteration += 1
            await asyncio.sleep(0)
        found = [await asyncio.to_thread(future.result) for future in futures]
    await server.stop(None)
    if pooled:
        await pool.wait_stopped()
    assert found == [bytes([number]) for number in range(ACCEPTS_PER_METHOD)]
    return started


@pytest.mark.slow
def test_backlog_is_accepted_in_few_loop_iterations(run):
    started = run(start_iterations(pooled=True))
    assert len(set(started)) < ACCEPTS_PER_METHOD // 2
    stock = run(start_iterations(pooled=False))
    assert len(set(stock)) > ACCEPTS_PER_METHOD // 2, (
        "grpc.aio now does this itself, so accept_pool.py can be removed"
    )


def test_installed_grpcio_has_the_expected_internals():
    assert find_incompatibilities() == []


def test_incompatible_grpcio_is_detected():
    async def other(_method_name: str) -> None: ...

    internals = SimpleNamespace(
        _handle_rpc=other,
        _schedule_rpc_coro=cygrpc._schedule_rpc_coro,
        AioServer=SimpleNamespace(),
    )
    assert find_incompatibilities(internals) == [
        "_handle_rpc",
        "AioServer._request_registered_call",
    ]
