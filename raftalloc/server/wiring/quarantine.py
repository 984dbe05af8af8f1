"""Permanently stop serving when this replica's state diverges from its peers.

The replica stops taking part in Raft at once, so that another can lead. The process stays up so
that /readyz, /metrics and Admin/Status can report the cause. The data directory is marked and must
be replaced before the next start (docs/troubleshooting.md).
"""

import asyncio
from typing import TYPE_CHECKING

from raftalloc.errors import RaftallocError
from raftalloc.storage.directory import mark_diverged
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.runtime.ports import Disk
    from raftalloc.service.peers.divergence import Divergence

log = get_logger(__name__)


class Quarantine:
    """The quarantine state of one replica. `reason` is empty unless it has diverged."""

    def __init__(self, disk: Disk, path: str) -> None:
        self.reason = ""
        self.divergence: Divergence | None = None
        self._disk = disk
        self._data_dir = path
        self._cleanups: list[Callable[[], Awaitable[None] | None]] = []
        self._cleanup_task: asyncio.Task[None] | None = None

    def add_cleanup(self, cleanup: Callable[[], Awaitable[None] | None]) -> None:
        """Register a cleanup callback, which must not raise. Callbacks run in reverse order."""
        self._cleanups.append(cleanup)

    def enter(self, divergence: Divergence) -> None:
        """Stop serving, mark the data directory and start cleanup in the background.

        Never raises.
        """
        self.divergence = divergence
        self.reason = f"this replica has diverged from its peers: {divergence}"
        log.error("replica has diverged and stopped serving", why=str(divergence))
        try:
            mark_diverged(
                self._disk, self._data_dir, index=divergence.index, reason=str(divergence)
            )
        except OSError, RaftallocError:
            log.exception("could not mark the data directory as diverged")
        self._cleanup_task = asyncio.create_task(self._run_cleanups(), name="quarantine")

    async def _run_cleanups(self) -> None:
        for cleanup in reversed(self._cleanups):
            awaitable = cleanup()
            if awaitable is not None:
                await awaitable
        log.info("left the cluster")
