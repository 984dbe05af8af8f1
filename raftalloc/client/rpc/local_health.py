"""Keep a client that is short of CPU from blaming the replica for its own delays.

Probes and new connections would make it later still. This is the local health awareness of Lifeguard,
the extension of the SWIM failure detector.
"""

import asyncio
from typing import Final

from raftalloc.client.rpc.timers import due_time

LATE_S: Final = 0.1


def is_late(timer: asyncio.TimerHandle) -> bool:
    """Return whether a timer is firing so late that responses may be waiting to be read."""
    return asyncio.get_running_loop().time() - due_time(timer) > LATE_S
