"""Permanently stop serving when this replica's state diverges from its peers.

The replica stops taking part in Raft at once, so that another can lead. The process stays up so
that /readyz, /metrics and Admin/Status can report the cause. The data directory is marked and must
be replaced before the next start (docs/troubleshooting.md).
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftalloc.errors import RaftallocError
from raftalloc.storage.directory import mark_diverged
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.ports import Disk
    from raftalloc.service.peers.divergence import Divergence

log = get_logger(__name__)


class Quarantine:
    """The quarantine state of one replica. `reason` is empty unless it has diverged."""

    def __init__(self, disk: Disk, path: str) -> None:
        self.reason = ""
        self.divergence: Divergence | None = None
        self._disk = disk
        self._path = path
        self._leave: list[Callable[[], Awaitable[None] | None]] = []
        self._leaving: asyncio.Task[None] | None = None

    def on_leave(self, leave: Callable[[], Awaitable[None] | None]) -> None:
        """Register a cleanup callback, which must not raise. Callbacks run in reverse order."""
        self._leave.append(leave)

    def diverged(self, divergence: Divergence) -> None:
        """Stop serving, mark the data directory and start cleanup in the background.

        Never raises.
        """
        self.divergence = divergence
        self.reason = f"this replica has diverged from its peers: {divergence}"
        log.error("replica has diverged and stopped serving", why=str(divergence))
        try:
            mark_diverged(self._disk, self._path, index=divergence.index, reason=str(divergence))
        except (OSError, RaftallocError):
            log.exception("could not mark the data directory as diverged")
        self._leaving = asyncio.create_task(self._go(), name="quarantine")

    async def _go(self) -> None:
        for leave in reversed(self._leave):
            waiting = leave()
            if waiting is not None:
                await waiting
        log.info("left the cluster")
