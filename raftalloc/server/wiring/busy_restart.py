"""Elect a leader before accepting clients, after a restart with many of them.

Without a leader, each client would complete a TLS handshake with every replica in turn. Those handshakes
delay the votes, so the election repeats. A closed port costs next to nothing.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    import asyncio

    from raftalloc.runtime.ports import Clock
    from raftalloc.server.wiring.replica import RunningReplica

SESSIONS_MIN: Final = 100
WAIT_SECONDS_MAX: Final = 10.0
"""Without a quorum, operators still need `status` and stale reads."""
_POLL_SECONDS: Final = 0.05

logger = get_logger(__name__)


async def wait_for_leader(running: RunningReplica, clock: Clock, stop: asyncio.Event) -> None:
    """Wait for a limited time until a leader is known, if many clients are about to reconnect."""
    if running.sessions_count < SESSIONS_MIN:
        return
    logger.info("waiting for a leader before accepting clients", sessions=running.sessions_count)
    deadline = clock.monotonic() + WAIT_SECONDS_MAX
    while not (running.knows_leader or stop.is_set()) and clock.monotonic() < deadline:
        await clock.sleep(_POLL_SECONDS)
