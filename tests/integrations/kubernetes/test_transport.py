"""The HTTP transport's time limits, errors and proxy, against servers on the loopback interface."""

import asyncio
import ssl
from contextlib import asynccontextmanager

import httpx2
import pytest

from raftalloc.cli.replicas.ports import HOST
from raftalloc.integrations.kubernetes.apiserver.transport import AiohttpTransport, _find_proxy

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    for name in ("http_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@asynccontextmanager
async def serving(reply, *, hang=False):
    """Yield a server's URL and the request lines that it receives."""
    lines, handlers = [], []

    async def handle(reader, writer):
        handlers.append(asyncio.current_task())
        lines.append((await reader.readuntil(b"\r\n\r\n")).decode().partition("\r")[0])
        writer.write(reply)
        if hang:
            await reader.read()
        writer.close()

    async with await asyncio.start_server(handle, HOST, 0) as server:
        yield f"http://{HOST}:{server.sockets[0].getsockname()[1]}", lines
        await asyncio.gather(*handlers)


async def get(server, timeout=30):
    transport = AiohttpTransport(server, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    limits = httpx2.Timeout(30, read=timeout)
    async with httpx2.AsyncClient(transport=transport, timeout=limits) as client:
        return await client.get(f"{server}/pods", params={"labelSelector": "a=b&c d"})


@pytest.mark.parametrize("reply", [b"", OK[:-1]])
@pytest.mark.parametrize("hang", [False, True])
def test_a_missing_or_partial_response_is_a_transport_error(run, reply, hang):
    async def scenario():
        async with serving(reply, hang=hang) as (url, _):
            with pytest.raises(httpx2.TransportError):
                await get(url, timeout=0.05)

    run(scenario())


@pytest.mark.parametrize("exemption", [HOST, "127.0.0.0/8"])
def test_the_proxy_variables_are_honoured(run, monkeypatch, exemption):
    async def scenario():
        async with serving(OK) as (proxy, proxied), serving(OK) as (server, direct):
            monkeypatch.setenv("http_proxy", proxy)
            assert (await get(server)).text == "ok"
            monkeypatch.setenv("no_proxy", exemption)
            assert (await get(server)).text == "ok"
        target = "/pods?labelSelector=a%3Db%26c+d HTTP/1.1"
        assert (proxied, direct) == ([f"GET {server}{target}"], [f"GET {target}"])

    run(scenario())


@pytest.mark.parametrize(
    ("exemptions", "host", "is_direct"),
    [
        (".svc, 192.0.2.9/24", "192.0.2.1", True),
        ("192.0.2.128/25,::/0,,192.0.2.0/99", "192.0.2.1", False),
        ("2001:db8::/32", "[2001:db8::1]", True),
        ("2001:DB8:0::1", "[2001:db8::1]", True),
        ("0.0.0.0/0", "api.example", False),
        ("*.example", "api.example", True),
        ("*.example", "api.counterexample", False),
        (".svc,*", "api.example", True),
    ],
)
def test_no_proxy_accepts_networks_and_wildcards(monkeypatch, exemptions, host, is_direct):
    monkeypatch.setenv("http_proxy", "http://proxy.example")
    monkeypatch.setenv("NO_PROXY", exemptions)
    assert (_find_proxy(f"http://{host}:6443") is None) == is_direct
