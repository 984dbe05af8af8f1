"""Benchmark child processes, which read commands from stdin and answer on stdout in JSON lines."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT: Final = Path(__file__).resolve().parents[3]
_LINE_BYTES_MAX: Final = 1 << 20
_STOP_SECONDS: Final = 5.0
REPLY_SECONDS: Final = 60.0
_READY: Final = "ready"


class ChildFailed(Exception):
    """A child process exited or did not answer."""


class Child:
    """A child process that handles one command at a time."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self._process = process
        self._log = log

    @classmethod
    async def start(
        cls, module: str | Sequence[str], log: Path, tree: Path = ROOT, **options: Any
    ) -> Child:
        """Run `python -m module OPTIONS` with the options as JSON, appending its stderr to `log`.

        `module` may be a list that includes further arguments. The child imports the `raftalloc`
        package in `tree`.
        """
        program = [module] if isinstance(module, str) else module
        with log.open("ab") as errors:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                *program,
                json.dumps(options),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=errors,
                cwd=tree,
                env=None if tree == ROOT else os.environ | {"PYTHONPATH": str(ROOT)},
                limit=_LINE_BYTES_MAX,
                start_new_session=True,
            )
        return cls(process, log)

    @property
    def pid(self) -> int:
        return self._process.pid

    async def call(self, command: str, **arguments: Any) -> Any:
        """Send a command and return the answer. Raises ChildFailed after REPLY_SECONDS."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            self._process.stdin.write(json.dumps([command, arguments]).encode() + b"\n")
            await self._process.stdin.drain()
            line = await asyncio.wait_for(self._process.stdout.readline(), REPLY_SECONDS)
        except ConnectionError, TimeoutError:
            line = b""
        if not line:
            end = self._log.read_text(encoding="utf-8", errors="replace")[-2000:]
            raise ChildFailed(
                f"process {self.pid} did not answer {command!r}; {self._log} ends with:\n{end}"
            )
        return json.loads(line)

    async def ready(self) -> None:
        """Wait until the child has started, so that startup is not measured. Raises ChildFailed."""
        await self.call(_READY)

    async def kill(self) -> None:
        """Send SIGKILL and wait for the exit."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(signal.SIGKILL)
        await self._process.wait()

    async def stop(self) -> None:
        """Close stdin and wait for the exit, killing the child if it takes too long."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            await asyncio.wait_for(self._process.wait(), _STOP_SECONDS)
        except TimeoutError:
            await self.kill()


async def serve_commands(handle: Any) -> None:
    """In the child, reply to each line of stdin with `await handle(command, arguments)`."""
    reader = asyncio.StreamReader(limit=_LINE_BYTES_MAX)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        command, arguments = json.loads(line)
        result = None if command == _READY else await handle(command, arguments)
        os.write(1, json.dumps(result).encode() + b"\n")


def own_cpu_seconds() -> float:
    """Return the user and system time of all threads of this process."""
    return time.process_time()
