"""The two ways to reach a machine provider: a shell command and a webhook."""

import asyncio
import json
import os
import signal
from contextlib import suppress
from dataclasses import asdict, dataclass
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Literal, Protocol

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.export.posting import (
    DETAIL_BYTES,
    PostFailed,
    Receiver,
    is_visible_ascii,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


@dataclass(frozen=True, slots=True)
class NodeChange:
    """A machine to create or delete. `capacity` is in display units, such as cores and GB."""

    action: Literal["create", "delete"]
    node_id: str
    pool: str
    capacity: Mapping[str, str]
    gpus: Sequence[str]
    attributes: Mapping[str, str]

    def to_json(self) -> bytes:
        return json.dumps(asdict(self)).encode()


class HookFailed(Exception):
    """The provider refused a change, or could not be reached."""


class Hook(Protocol):
    """Carries out a change. It raises `HookFailed`, and stops promptly if it is cancelled."""

    async def __call__(self, change: NodeChange) -> None: ...


class CommandHook:
    """Runs a shell command. The change goes in its environment and input, never in its text."""

    def __init__(self, command: str, endpoints: Sequence[str]) -> None:
        if not command.strip():
            raise InvalidRequest("command", "is empty", "give a shell command")
        self._command = command
        self._endpoints = endpoints

    async def __call__(self, change: NodeChange) -> None:
        # Files instead of pipes, which a node agent left in the background would hold open.
        with TemporaryFile() as stdin, TemporaryFile() as output:
            stdin.write(change.to_json())
            stdin.seek(0)
            try:
                process = await asyncio.create_subprocess_shell(
                    self._command,
                    stdin=stdin,
                    stdout=output,
                    stderr=output,
                    env=self._environment(change),
                    start_new_session=True,
                )
            except OSError as error:
                raise HookFailed(f"cannot start the command: {error.strerror}") from error
            try:
                status = await process.wait()
            except asyncio.CancelledError:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
                raise
            if status:
                output.seek(max(output.seek(0, os.SEEK_END) - DETAIL_BYTES, 0))
                raise HookFailed(_with_detail(f"the command exited with {status}", output.read()))

    def _environment(self, change: NodeChange) -> dict[str, str]:
        return {
            **os.environ,
            "RAFTALLOC_ACTION": change.action,
            "RAFTALLOC_NODE_ID": change.node_id,
            "RAFTALLOC_POOL": change.pool,
            "RAFTALLOC_ENDPOINTS": ",".join(self._endpoints),
        }


class Webhook:
    """Posts the change as JSON."""

    def __init__(self, url: str, timeout: float, token: str = "") -> None:
        remedy = "set RAFTALLOC_WEBHOOK_TOKEN instead"
        self._receiver = Receiver(url, timeout, field="webhook", credentials_remedy=remedy)
        if not is_visible_ascii(token):
            problem = "has a space or a character that a header cannot carry"
            raise InvalidRequest("RAFTALLOC_WEBHOOK_TOKEN", problem, "use visible ASCII characters")
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}

    async def __call__(self, change: NodeChange) -> None:
        headers = {**self._headers, "Idempotency-Key": f"{change.action}:{change.node_id}"}
        try:
            await self._receiver.post(change.to_json(), headers)
        except PostFailed as error:
            raise HookFailed(_with_detail(str(error), error.detail)) from error


def _with_detail(problem: str, output: bytes) -> str:
    words = " ".join(output.decode(errors="replace").split())
    detail = "".join(character if character.isprintable() else "?" for character in words)
    return f"{problem}: {detail}" if detail else problem
