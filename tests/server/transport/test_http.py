"""The HTTP server for metrics and health probes."""

import asyncio
import contextlib
import os
import socket
from typing import TYPE_CHECKING

import pytest

from raftalloc.server.transport import http
from raftalloc.server.transport.http import HttpServer
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@contextlib.asynccontextmanager
async def serving(
    port: int, *, health: str = "", ready: str = "", metrics: bytes = b"m 1\n"
) -> AsyncIterator[None]:
    server = HttpServer(metrics=lambda: metrics, health=lambda: health, ready=lambda: ready)
    await server.start("127.0.0.1", port)
    try:
        yield
    finally:
        await server.close()


async def send(port: int, request: bytes, *, end: bool = False) -> tuple[int, bytes]:
    """Send raw bytes, and return the response's status and body."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    if end:
        writer.write_eof()
    response = await reader.read()
    writer.close()
    await writer.wait_closed()
    head, _, body = response.partition(b"\r\n\r\n")
    return (int(head.split(b" ")[1]) if head else 0), body


def get(path: str, method: str = "GET") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode()


def test_pages_are_served(run, free_ports):
    (port,) = free_ports(1)

    async def scenario():
        async with serving(port):
            assert await send(port, get("/metrics")) == (200, b"m 1\n")
            assert await send(port, get("/healthz")) == (200, b"ok\n")
            assert await send(port, get("/readyz?verbose=1")) == (200, b"ok\n")
            assert await send(port, get("/metrics", "HEAD")) == (200, b"")

    run(scenario())


def test_failed_probes_return_503_with_the_reason(run, free_ports):
    (port,) = free_ports(1)

    async def scenario():
        async with serving(port, health="stopped: disk", ready="no leader is known"):
            assert await send(port, get("/healthz")) == (503, b"stopped: disk\n")
            assert await send(port, get("/readyz")) == (503, b"no leader is known\n")

    run(scenario())


def test_bad_requests_are_rejected(run, free_ports):
    (port,) = free_ports(1)

    async def scenario():
        async with serving(port):
            assert (await send(port, get("/nothing")))[0] == 404
            assert (await send(port, get("/metrics", "POST")))[0] == 405
            assert (await send(port, b"\x16\x03\x01 hello\r\n\r\n"))[0] == 400
            assert (await send(port, b"GET /metrics", end=True))[0] == 400
            assert (await send(port, b"GET /" + b"x" * 20_000 + b"\r\n\r\n"))[0] == 431

    run(scenario())


def test_stalled_request_is_dropped(run, free_ports, monkeypatch):
    (port,) = free_ports(1)
    monkeypatch.setattr(http, "REQUEST_SECONDS", 0.05)

    async def scenario():
        async with serving(port):
            assert await send(port, b"GET ") == (0, b"")
            assert (await send(port, get("/healthz")))[0] == 200

    run(scenario())


def test_handler_error_returns_500_and_the_server_survives(run, free_ports):
    (port,) = free_ports(1)

    def broken() -> bytes:
        raise KeyError("secret")

    async def scenario():
        server = HttpServer(metrics=broken, health=str, ready=str)
        await server.start("127.0.0.1", port)
        code, body = await send(port, get("/metrics"))
        assert code == 500
        assert b"secret" not in body
        assert (await send(port, get("/healthz")))[0] == 200
        await server.close()

    run(scenario())


def test_oldest_connection_is_closed_at_the_limit(run, free_ports, monkeypatch):
    (port,) = free_ports(1)
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(http, "REQUEST_SECONDS", 1_000.0)

    async def scenario():
        async with serving(port):
            silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(5)]
            assert await send(port, get("/healthz")) == (200, b"ok\n")
            for reader, _ in silent[:4]:
                with contextlib.suppress(ConnectionResetError):
                    assert await reader.read() == b""
            _, newest = silent[4]
            newest.write(get("/healthz"))
            assert (await silent[4][0].read()).startswith(b"HTTP/1.1 200")
            for _, writer in silent:
                writer.close()

    run(scenario())


@pytest.mark.slow
def test_client_that_never_reads_is_disconnected(run, free_ports, monkeypatch):
    """The response exceeds the socket buffers. `close` must not wait for such a client either."""
    (port,) = free_ports(1)
    monkeypatch.setattr(http, "REQUEST_SECONDS", 0.2)

    async def scenario():
        callers = [socket.socket() for _ in range(2)]
        try:
            async with serving(port, metrics=b"x" * 10_000_000):
                before = len(os.listdir("/proc/self/fd"))
                for caller in callers:
                    caller.connect(("127.0.0.1", port))
                    caller.send(get("/metrics"))
                    await asyncio.sleep(0.1)
                await until(lambda: len(os.listdir("/proc/self/fd")) <= before)
                callers.append(socket.create_connection(("127.0.0.1", port)))
                callers[-1].send(get("/metrics"))
                await asyncio.sleep(0.1)
        finally:
            for caller in callers:
                caller.close()

    run(scenario(), timeout=10)


@pytest.mark.parametrize(
    ("header", "status"),
    [("Bearer secret", 200), ("bearer secret", 200), ("Bearer SECRET", 401), ("Basic secret", 401)],
)
def test_only_the_scheme_of_a_token_ignores_case(run, tmp_path, free_ports, header, status):
    (tmp_path / "token").write_text("secret\n")
    (port,) = free_ports(1)

    async def scenario():
        server = HttpServer(metrics=bytes, health=str, ready=str, token_file=tmp_path / "token")
        await server.start("127.0.0.1", port)
        request = f"GET /metrics HTTP/1.0\r\nAuthorization: {header}\r\n\r\n"
        try:
            return await send(port, request.encode())
        finally:
            await server.close()

    assert run(scenario())[0] == status
