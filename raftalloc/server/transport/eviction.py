"""Make clients reconnect when this replica has been unable to serve them for longer than an election.

A load balancer keeps established connections when a health check fails, and gRPC keeps a connection that
returns errors. The Python client redials by itself. For plain gRPC clients, the replica closes the connection
on which it refused a call. Status, health and recovery calls are not refused, so their connections stay.

grpcio cannot close one connection, so its socket is found by the peer's address and shut down.
"""

import asyncio
import os
import socket
import stat
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.runtime.ports import Clock

SWEEP_SECONDS: Final = 1.0
EVICTIONS_PER_SWEEP_MAX: Final = 500
"""Without a quorum, every replica evicts. The resulting handshakes must leave time for an election."""
_DESCRIPTORS_PER_ITERATION: Final = 128

log = get_logger(__name__)


class Evictor:
    """Collects the connections with refused calls, and closes them while the replica stays unready."""

    def __init__(self, clock: Clock, election_seconds: float) -> None:
        self._clock = clock
        self._election_seconds = election_seconds
        self._refused: dict[str, None] = {}
        self._sweep_at: float | None = None
        """None while the replica is ready."""

    def record_refusal(self, peer: str) -> None:
        """Note a connection by gRPC's name for it, such as `ipv4:10.0.0.1:40000`."""
        if self._sweep_at is not None:
            self._refused[unquote(peer).partition(":")[2]] = None

    async def poll(self, *, is_ready: bool) -> None:
        """Follow the replica's readiness, and close connections when that is due."""
        now = self._clock.monotonic()
        if is_ready:
            self._sweep_at = None
            self._refused.clear()
        elif self._sweep_at is None:
            self._sweep_at = now + max(self._election_seconds, SWEEP_SECONDS)
        elif now >= self._sweep_at and self._refused:
            self._sweep_at = now + SWEEP_SECONDS
            await self._sweep()

    async def _sweep(self) -> None:
        peers = set(islice(self._refused, EVICTIONS_PER_SWEEP_MAX))
        closed = 0
        with suppress(OSError):  # Listing needs a free descriptor.
            for count, descriptor in enumerate(os.listdir("/dev/fd"), 1):
                closed += _shut_down_if_from(int(descriptor), peers)
                if count % _DESCRIPTORS_PER_ITERATION == 0:
                    await asyncio.sleep(0)
        for peer in peers:
            del self._refused[peer]
        if closed:
            log.info("closed connections so that their clients try another replica", count=closed)


def _shut_down_if_from(descriptor: int, peers: Collection[str]) -> bool:
    with suppress(OSError):
        # Closing the duplicate of a file would release the process's locks on it.
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            return False
        # Use a duplicate, because gRPC's threads may close and reuse the descriptor at any time.
        with socket.fromfd(descriptor, socket.AF_INET6, socket.SOCK_STREAM) as connection:
            if _format_address(connection.getpeername()) in peers:
                connection.shutdown(socket.SHUT_RDWR)
                return True
    return False


def _format_address(address: object) -> str:
    """Write an IP socket's address as gRPC does. Return "" for any other."""
    match address:
        case (str(host), int(port), *_):
            host = host.removeprefix("::ffff:")  # gRPC listens on dual-stack sockets.
            return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        case _:
            return ""
