"""Dial a stopped replica only when a call needs it, and cheaply.

A refused gRPC channel redials by itself, even once closed, until its last call is garbage collected. A longer
backoff there would delay lease renewals after a restart. So after a refusal or a lost connection, the transport
uses a channel only once a plain TCP connection has succeeded. Dials then follow the backoff of the calls, each
of which knows its urgency.
"""

import asyncio
import errno
from typing import Final

from raftalloc.client.rpc.jitter import jitter

PAUSE_S_MIN: Final = 0.05
PAUSE_S_MAX: Final = 1.0
PAUSE_FRACTION: Final = 0.1
"""The least time between dials, as a fraction of the outage so far."""
DIAL_TIMEOUT_S: Final = 0.5


class ClosedPort:
    """An address that has refused or lost a connection."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._host = host.strip("[]")
        self._port = int(port)
        self._loop = asyncio.get_running_loop()
        self._closed_at = self._next_dial_at = self._loop.time()
        self._dialing = asyncio.Lock()
        self._is_closed = True
        self.has_refused = False

    async def is_still_closed(self) -> bool:
        """Dial if that is due, and return whether the latest dial was refused."""
        async with self._dialing:
            now = self._loop.time()
            if self._is_closed and now >= self._next_dial_at:
                self._is_closed = await self._is_refused()
                self.has_refused |= self._is_closed
                pause_s = min(PAUSE_S_MIN + PAUSE_FRACTION * (now - self._closed_at), PAUSE_S_MAX)
                self._next_dial_at = now + pause_s * (0.5 + 0.5 * jitter())
        return self._is_closed

    async def _is_refused(self) -> bool:
        """Dial once. Any other failure than a refusal is left for gRPC to diagnose."""
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                connection, _ = await self._loop.create_connection(
                    asyncio.Protocol, self._host, self._port
                )
        except OSError as error:
            # The errors of a name with several addresses are joined into one message.
            return f"[Errno {errno.ECONNREFUSED}]" in str(error)
        connection.close()
        return False
