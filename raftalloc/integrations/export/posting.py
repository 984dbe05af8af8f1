"""Post JSON to a webhook."""

import asyncio
import socket
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit, urlunsplit

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Mapping

DETAIL_BYTES: Final = 300
"""The most output of a hook that an error quotes."""


class PostFailed(Exception):
    """The receiver refused a post, or could not be reached.

    Attributes:
        detail: The start of the reply or of the error. Unlike the message, it can quote the URL.
    """

    def __init__(self, message: str, detail: bytes) -> None:
        super().__init__(message)
        self.detail = detail


class Receiver:
    """An HTTP or HTTPS URL. Any status but 2xx is a failure, and redirects are not followed."""

    def __init__(self, url: str, timeout: float, *, field: str, credentials_remedy: str) -> None:
        remedy = "use a URL such as https://hooks.example.com/path"
        invalid = InvalidRequest(field, "is not a valid HTTP or HTTPS URL", remedy)
        try:
            parts = urlsplit(url)
            self._host, self._port = parts.hostname or "", parts.port
        except ValueError:
            raise invalid from None
        if parts.scheme not in ("http", "https") or not self._host or not is_visible_ascii(url):
            raise invalid
        if parts.username is not None:
            raise InvalidRequest(field, "has credentials", credentials_remedy)
        self._connection_type = HTTPSConnection if parts.scheme == "https" else HTTPConnection
        self._path = urlunsplit(("", "", parts.path or "/", parts.query, ""))
        self._timeout = timeout

    async def post(self, body: bytes, headers: Mapping[str, str]) -> None:
        """Raise `PostFailed`, or `TimeoutError` if the receiver is silent. It can be cancelled."""
        connection = self._connection_type(self._host, self._port, timeout=self._timeout)
        try:
            await asyncio.to_thread(self._post, connection, body, headers)
        except asyncio.CancelledError:
            # The socket's timeout alone would not end a response that trickles in.
            if (open_socket := connection.sock) is not None:
                with suppress(OSError):
                    open_socket.shutdown(socket.SHUT_RDWR)
            raise

    def _post(self, connection: HTTPConnection, body: bytes, headers: Mapping[str, str]) -> None:
        try:
            connection.request(
                "POST", self._path, body, {**headers, "Content-Type": "application/json"}
            )
            with connection.getresponse() as response:
                if not HTTPStatus.OK <= response.status < HTTPStatus.MULTIPLE_CHOICES:
                    problem = f"the webhook returned status {response.status}"
                    raise PostFailed(problem, response.read1(DETAIL_BYTES))
        except TimeoutError:
            raise
        except (OSError, HTTPException, UnicodeError) as error:
            cause = "an unknown host" if type(error) is socket.gaierror else type(error).__name__
            detail = str(error).encode(errors="replace")[:DETAIL_BYTES]
            raise PostFailed(f"the webhook failed with {cause}", detail) from error
        finally:
            connection.close()


def is_visible_ascii(text: str) -> bool:
    return all("!" <= character <= "~" for character in text)
