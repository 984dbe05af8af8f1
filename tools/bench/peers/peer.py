"""The interface of a peer system, and helpers that run its servers."""

import asyncio
import contextlib
import os
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
    from contextlib import AbstractAsyncContextManager

    from tools.bench.support.job import Job

START_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True)
class Running:
    """Running servers: the ports to connect to, and the process trees whose CPU time is measured."""

    ports: tuple[int, ...]
    pids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Peer:
    """A system to compare with. `missing` returns the reason why it cannot run, or an empty string."""

    name: str
    missing: Callable[[], str]
    started: Callable[[Path], AbstractAsyncContextManager[Running]]
    connect: Callable[[Sequence[int], int], Awaitable[Job]]


class PeerFailed(Exception):
    """A peer failed to start or to run the job."""


def program(name: str, *directories: str) -> str:
    """Find a program on PATH or in `directories`. Return an empty string if it is missing."""
    return shutil.which(name) or next(
        (
            str(Path(directory) / name)
            for directory in directories
            if (Path(directory) / name).is_file()
        ),
        "",
    )


@asynccontextmanager
async def process(arguments: Sequence[str], log: Path, port: int) -> AsyncIterator[int]:
    """Start a server, yield its process id once it listens on `port`, and stop it on exit."""
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    try:
        child = await asyncio.create_subprocess_exec(
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=descriptor,
            stderr=descriptor,
            start_new_session=True,
        )
    finally:
        os.close(descriptor)
    try:
        await _wait_listening(child, port, log)
        yield child.pid
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.terminate()
        try:
            await asyncio.wait_for(child.wait(), START_SECONDS)
        except TimeoutError:
            child.kill()
            await child.wait()


async def _wait_listening(child: asyncio.subprocess.Process, port: int, log: Path) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_SECONDS
    while loop.time() < deadline and child.returncode is None:
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return
        await asyncio.sleep(_POLL_SECONDS)
    raise PeerFailed(f"the server is not listening on port {port}: see {log}")
