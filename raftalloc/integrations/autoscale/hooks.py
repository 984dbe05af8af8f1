"""The two ways to reach a machine provider: a shell command and a webhook."""

import asyncio
import json
import os
import signal
import socket
from contextlib import suppress
from dataclasses import asdict, dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Final, Literal, Protocol
from urllib.parse import urlsplit, urlunsplit

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_DETAIL_BYTES: Final = 300
"""The most hook output that an error quotes."""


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
                output.seek(max(output.seek(0, os.SEEK_END) - _DETAIL_BYTES, 0))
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
    """Posts the change as JSON. Any status but 2xx is a failure; redirects are not followed."""

    def __init__(self, url: str, timeout: float, token: str = "") -> None:
        remedy = "use a URL such as https://provisioner.example.com/nodes"
        try:
            parts = urlsplit(url)
            self._host, self._port = parts.hostname or "", parts.port
        except ValueError as error:
            raise InvalidRequest("webhook", f"is not a valid URL: {error}", remedy) from error
        if parts.scheme not in ("http", "https") or not self._host or not _is_visible_ascii(url):
            raise InvalidRequest("webhook", "is not a valid HTTP or HTTPS URL", remedy)
        if parts.username is not None:
            raise InvalidRequest(
                "webhook", "has credentials", "set RAFTALLOC_WEBHOOK_TOKEN instead"
            )
        if not _is_visible_ascii(token):
            problem = "has a space or a character that a header cannot carry"
            raise InvalidRequest("RAFTALLOC_WEBHOOK_TOKEN", problem, "use visible ASCII characters")
        self._connection_type = HTTPSConnection if parts.scheme == "https" else HTTPConnection
        self._path = urlunsplit(("", "", parts.path or "/", parts.query, ""))
        self._timeout = timeout
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}

    async def __call__(self, change: NodeChange) -> None:
        connection = self._connection_type(self._host, self._port, timeout=self._timeout)
        try:
            await asyncio.to_thread(self._post, connection, change)
        except asyncio.CancelledError:
            # The socket's timeout alone would not end a response that trickles in.
            if (open_socket := connection.sock) is not None:
                with suppress(OSError):
                    open_socket.shutdown(socket.SHUT_RDWR)
            raise

    def _post(self, connection: HTTPConnection, change: NodeChange) -> None:
        headers = {
            **self._headers,
            "Content-Type": "application/json",
            "Idempotency-Key": f"{change.action}:{change.node_id}",
        }
        try:
            connection.request("POST", self._path, change.to_json(), headers)
            with connection.getresponse() as response:
                if not HTTPStatus.OK <= response.status < HTTPStatus.MULTIPLE_CHOICES:
                    problem = f"the webhook returned status {response.status}"
                    raise HookFailed(_with_detail(problem, response.read1(_DETAIL_BYTES)))
        except TimeoutError:
            raise
        except (OSError, HTTPException, UnicodeError) as error:
            raise HookFailed(f"the webhook failed: {error!r:.{_DETAIL_BYTES}}") from error
        finally:
            connection.close()


def _is_visible_ascii(text: str) -> bool:
    return all("!" <= character <= "~" for character in text)


def _with_detail(problem: str, output: bytes) -> str:
    words = " ".join(output.decode(errors="replace").split())
    detail = "".join(character if character.isprintable() else "?" for character in words)
    return f"{problem}: {detail}" if detail else problem
