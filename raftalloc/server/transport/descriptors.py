"""Derive the connection limit from the descriptor limit, and report when it is reached."""

import os
import resource
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock

RESERVED_DESCRIPTORS: Final = 512
"""Descriptors reserved for the Raft log, the store process, and Raft and HTTP connections."""
CONNECTIONS_MAX: Final = 16_384
CHECK_SECONDS: Final = 10.0
log = get_logger(__name__)


def raise_descriptor_limit() -> int:
    """Raise the soft descriptor limit to the hard limit and return the gRPC connection cap."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return connection_limit(hard)


def connection_limit(descriptors: int) -> int:
    """Allow gRPC the unreserved descriptors, or half of all descriptors if that is more."""
    return min(CONNECTIONS_MAX, max(descriptors - RESERVED_DESCRIPTORS, descriptors // 2))


async def watch_connections(limit: int, clock: Clock) -> None:
    """Log while the limit is near, because gRPC closes further connections silently."""
    remedy = "raise the file descriptor limit (LimitNOFILE, ulimit -n)"
    if limit == CONNECTIONS_MAX:
        remedy = "divide the clients among clusters"
    while True:
        await clock.sleep(CHECK_SECONDS)
        with suppress(OSError):  # Counting needs a descriptor too.
            if len(os.listdir("/dev/fd")) >= limit:
                log.warning("at or near the connection limit", limit=limit, remedy=remedy)
