"""Look for damage in the event store and its snapshots, before a backup or a restart needs them.

A compaction that meets damage stops all writes. Finding damage therefore suspends compactions, and
leaves the file `db/DAMAGED` until a pass succeeds.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.runtime.ports import RECOVERY_SNAPSHOTS
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import CheckableStore, Clock

PASS_SECONDS: Final = 6 * 3600.0
PAUSE_SECONDS: Final = 0.05
"""Time between the parts of a pass, which limits it to about 5 MB a second."""
logger = get_logger(__name__)


class Scrubber:
    """Reads the whole store at startup and then periodically.

    Attributes:
        event_problem: The damage that a pass or any other read has met, until a pass finds none.
        snapshot_problem: The damage to snapshots, until newer ones replace them.
    """

    def __init__(self, store: CheckableStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self.event_problem = self.snapshot_problem = ""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="scrubber")

    async def close(self) -> None:
        """Stop checking. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def report(self, error: Exception) -> None:
        """Record a failed read of the event store."""
        if not self.event_problem:
            logger.error("the event store is damaged; replace this replica", why=str(error))
        self.event_problem = str(error)

    async def check_snapshots(self) -> None:
        indexes = ", ".join(map(str, await self._store.damaged_snapshots()))
        if indexes and not self.snapshot_problem:
            logger.error("a snapshot is damaged; check the disk", indexes=indexes)
        self.snapshot_problem = indexes and f"the snapshot at index {indexes} is damaged"

    async def _remove_damaged_past_states(self) -> None:
        """Remove the older snapshots that are damaged. Queries then replay from an earlier one."""
        for index in (await self._store.snapshots())[RECOVERY_SNAPSHOTS:]:
            await self._clock.sleep(PAUSE_SECONDS)
            is_intact = await self._store.is_snapshot_intact(index)
            if not is_intact and index in await self._store.snapshots():
                logger.error("removing a damaged past state; check the disk", index=index)
                await self._store.remove_snapshot(index)

    async def _run(self) -> None:
        while True:
            try:
                await self.check_snapshots()
                cursor, known = b"", self.event_problem
                while cursor := await self._store.scrub(cursor):
                    await self._clock.sleep(PAUSE_SECONDS)
                if self.event_problem == known:
                    self.event_problem = ""
                await self._remove_damaged_past_states()
            except (DataDirectoryError, ReplicaFailed, OSError) as error:
                self.report(error)
            await self._clock.sleep(PASS_SECONDS)
