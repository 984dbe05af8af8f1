"""Fixtures that run commands in process, against scripted responses or an embedded replica."""

import os
import re
import shlex
import sys
import termios
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from raftalloc import ResourceManager, SyncResourceManager
from raftalloc.api.v1 import admin_pb2, allocator_pb2, events_pb2
from raftalloc.cli import connection
from raftalloc.cli.commands.simulation import policy
from raftalloc.cli.main import app
from raftalloc.client.client import Client
from tests.server.support.workers import forked_workers  # noqa: F401
from tools.support.waiting import WAIT_TIMEOUT_S


class FakeCluster:
    """Returns scripted responses, and records each (method, request) in `calls`."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self._handlers: dict[str, Callable[[Any], Any]] = {}
        self._streams: dict[str, Iterable[Any]] = {}
        self.respond("Read", events_pb2.ReadResponse())
        self.respond("OpenSession", allocator_pb2.OpenSessionResponse(session=1, index=1))
        self.respond(
            "Status", admin_pb2.StatusResponse(replica_id="n1", role="leader", leader_id="n1")
        )

    def respond(self, method: str, response: Any) -> None:
        """Set the response to `RPC` or `Service/RPC`: a message, an exception or a handler."""
        self._handlers[method] = response if callable(response) else lambda _: response

    def stream(self, method: str, responses: Iterable[Any]) -> None:
        """Set a server stream's messages. An exception among them is raised."""
        self._streams[method] = list(responses)

    def requests(self, method: str) -> list[Any]:
        """Return the requests that an RPC received."""
        return [request for name, request in self.calls if name == method]

    def only_request(self, method: str) -> Any:
        """Assert that an RPC was called once, and return its request."""
        (request,) = self.requests(method)
        return request

    async def unary(
        self, method: str, request: Any, response_type: type, *, timeout: float, metadata: Any = ()
    ) -> tuple[Any, dict[str, str]]:
        service, _, name = method.removeprefix("/raftalloc.api.v1.").partition("/")
        self._record(name, request)
        handler = self._handlers.get(f"{service}/{name}") or self._handlers[name]
        response = handler(request)
        if isinstance(response, Exception):
            raise response
        assert isinstance(response, response_type), f"{name} returned {type(response)}"
        return response, {}

    async def _iterate(self, method: str, request: Any) -> AsyncIterator[Any]:
        name = method.rpartition("/")[2]
        self._record(name, request)
        for response in self._streams[name]:
            if isinstance(response, BaseException):
                raise response
            yield response

    def open_stream(self, method: str, request: Any, *_: Any, **__: Any) -> AsyncIterator[Any]:
        return self._iterate(method, request)

    def _record(self, name: str, request: Any) -> None:
        """Record a copy, because the client changes a request when it sends it again."""
        self.calls.append((name, type(request).FromString(request.SerializeToString())))

    async def close(self) -> None:
        return None


@pytest.fixture
def fake_cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeCluster:
    """Send every command to a `FakeCluster`, from an empty working directory."""
    fake = FakeCluster()

    class Transport:
        unary = staticmethod(fake.unary)
        stream = staticmethod(fake.open_stream)
        close = staticmethod(fake.close)

    transport: Any = Transport()

    def open_client(options: connection.Connection) -> Client:
        return Client(transport=transport, timeout=options.timeout)

    monkeypatch.setattr(connection, "open_client", open_client)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    return fake


@pytest.fixture
def replica(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[SyncResourceManager]:
    """Send every command to a real embedded replica, and yield a manager of it."""
    data_dir = str(tmp_path / "data")

    @asynccontextmanager
    async def open_client(*_: object, **__: object) -> AsyncIterator[Client]:
        async with ResourceManager(data_dir=data_dir, timeout=WAIT_TIMEOUT_S) as manager:
            yield manager.client

    monkeypatch.setattr(policy, "open_client", open_client)
    monkeypatch.setattr(connection, "open_client", open_client)
    monkeypatch.chdir(tmp_path)
    with SyncResourceManager(data_dir=data_dir, timeout=WAIT_TIMEOUT_S) as manager:
        yield manager


@pytest.fixture
def cli(replica: SyncResourceManager) -> Callable[..., Result]:
    """Run a command line against `replica`, and check its exit code."""

    def run(line: str, exit_code: int = 0) -> Result:
        result = CliRunner().invoke(app, shlex.split(line), catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return result

    return run


@pytest.fixture(scope="session")
def raftalloc() -> Callable[..., Result]:
    """Run `raftalloc` in process with the given arguments."""
    return lambda *words: CliRunner().invoke(app, list(words))


@pytest.fixture
def terminal() -> Callable[..., list[str]]:
    """Run a command line on a pseudo-terminal, and return its lines without their styles."""

    def run(line: str, width: int = 80) -> list[str]:
        emulator, device = os.openpty()
        termios.tcsetwinsize(device, (24, width))
        with ThreadPoolExecutor(1) as pool:
            received = pool.submit(_read_until_closed, emulator)
            with (
                open(device, "w", encoding="utf-8") as screen,
                pytest.MonkeyPatch.context() as patch,
            ):
                patch.setenv("TERM", "xterm")
                patch.delenv("COLUMNS", raising=False)
                for stream in ("stdout", "__stdout__", "stderr"):
                    patch.setattr(sys, stream, screen)
                copy_context().run(app, shlex.split(line), standalone_mode=False)
        text = received.result().decode().rpartition("\x1b[2K")[2]  # A progress bar erases itself.
        return re.sub(r"\x1b\[[0-9;]*m", "", text).splitlines()

    return run


def _read_until_closed(descriptor: int) -> bytes:
    received = b""
    with open(descriptor, "rb", buffering=0) as emulator, suppress(OSError):  # Linux ends with EIO.
        while chunk := emulator.read(4096):
            received += chunk
    return received
