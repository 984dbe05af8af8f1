"""Tell systemd when a replica has started, so that `systemctl restart` waits for it to catch up.

The protocol is one datagram to `$NOTIFY_SOCKET`; see sd_notify(3).
"""

import os
import socket
from typing import TYPE_CHECKING, Final

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.wiring.replica import RunningReplica

UNREADY_SECONDS: Final = 10.0
"""A replica that is unready for another reason may need the next one to start, or an operator."""
_POLL_SECONDS: Final = 0.1

log = get_logger(__name__)


async def announce_start(replica: RunningReplica, clock: Clock) -> None:
    """Notify systemd once the replica is ready, or has nothing left to catch up on."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    give_up_at = clock.monotonic() + UNREADY_SECONDS
    while replica.not_ready_reason():
        if replica.is_catching_up():
            give_up_at = clock.monotonic() + UNREADY_SECONDS
        elif clock.monotonic() >= give_up_at:
            break
        await clock.sleep(_POLL_SECONDS)
    _send_ready(address)


def _send_ready(address: str) -> None:
    is_abstract = address.startswith("@")
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"READY=1", f"\0{address[1:]}" if is_abstract else address)
    except OSError as error:
        log.warning("cannot notify systemd", socket=address, why=str(error))
