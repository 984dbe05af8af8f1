"""Copy event blocks to the archive, and hold back retention until they are durable there.

Retention only deletes blocks that a snapshot covers, so the archiver runs after each snapshot. Each
pass compares the directory with the store, and so archives again whatever has gone missing. File I/O
runs in a thread, because the directory may be on a slow or stalled mount. An operation that does not
return is reported like a failure, and does not delay shutdown.

A revocation is archived at once, so that a restore can repeat it.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, get_args

from raftalloc.audit.archive import SET_ASIDE_PREFIX, UNKNOWN_KEY, Blocks, Segment, owner_name
from raftalloc.audit.chain import ChainHead
from raftalloc.audit.revocations import Revocation
from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.restores import JUMP_MIN
from raftalloc.errors import DataDirectoryError, RaftallocError
from raftalloc.runtime.system import start_thread
from raftalloc.service.fsm.restores import find_restore_over
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftalloc.audit.archive import Archive
    from raftalloc.audit.checkpoints import Issuer
    from raftalloc.runtime.ports import Clock, EventReader
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.fsm.retention import Retention


SEGMENT_BYTES: Final = 4 << 20
"""A file ends with the page of blocks that reaches this size."""
POLL_SECONDS: Final = 0.25
RETRY_SECONDS: Final = 5.0
STALL_SECONDS: Final = 15.0
"""The time after which a file operation counts as hung."""
RECHECK_SECONDS: Final = 60.0
"""Interval of passes without new work, which notice changes that others made to the directory."""
_PAGE_BLOCKS: Final = 1024
logger = get_logger(__name__)


class Archiver:
    """One replica's archive writer."""

    def __init__(
        self,
        *,
        archive: Archive,
        issuer: Issuer,
        engine: Engine,
        store: EventReader,
        retention: Retention,
        clock: Clock,
        on_pass: Callable[[int, bool], None],
        members: Callable[[], Collection[str]] = tuple,
    ) -> None:
        """`store` includes the blocks below a gap. `on_pass` receives (index, has failed).

        The first of the `members` also looks after the files of replicas that have left.
        """
        self._archive = archive
        self._issuer = issuer
        self._owner = owner_name(issuer.cluster_id, issuer.replica_id)
        self._engine = engine
        self._store = store
        self._retention = retention
        self._clock = clock
        self._on_pass = on_pass
        self.key_ids = {UNKNOWN_KEY}
        """The ids of the keys that this replica's files need."""
        self._members = members
        self._archived_index = self._revoked_index = 0
        self._failure = ""
        """The reason that the last pass failed, if it did."""
        self._is_stalled = False
        self._confirmed: set[Segment] = set()
        self._task: asyncio.Task[None] | None = None
        # The last archived block stays, so that the archive and the store always overlap.
        retention.hold("archive", lambda: 0 if self.problem else self._archived_index)
        engine.observe("audit", self._note_revocations, *get_args(Revocation))

    @property
    def problem(self) -> str:
        """The reason that the archive cannot be written, or ""."""
        if self._is_stalled:
            return f"a file operation has not returned for over {STALL_SECONDS:.0f} s"
        return self._failure

    def start(self) -> None:
        """Start archiving. The engine must have recovered."""
        self._task = asyncio.create_task(self._run(), name="archiver")

    async def close(self) -> None:
        """Stop archiving. Idempotent."""
        task = self._task
        self._task = None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    def _note_revocations(self, applied: AppliedEntry) -> None:
        self._revoked_index = applied.index

    async def _run(self) -> None:
        covered = None
        resealed_for = None
        recheck_at = 0.0
        while True:
            target = max(self._engine.snapshot_index, self._revoked_index)
            members = self._members()
            is_due = (target, members) != covered or self._clock.monotonic() >= recheck_at
            # The blocks that are being fetched must be archived before the ones after them.
            if is_due and self._engine.gaps.next_to_repair is None:
                if await self._try_pass(target):
                    covered = (target, members)
                    recheck_at = self._clock.monotonic() + RECHECK_SECONDS
                    if resealed_for != members and await self._reseal():
                        resealed_for = members
                else:
                    await self._clock.sleep(RETRY_SECONDS)
            await self._clock.sleep(POLL_SECONDS)

    async def _try_pass(self, target: int) -> bool:
        try:
            self._archived_index = await self._archive_through(target)
            if self._failure:
                logger.info("archiving has resumed", directory=str(self._archive.path))
            self._failure = ""
            if self._retention.held_entries["archive"]:
                await self._retention.prune(self._engine.now_ms)
        except Exception as error:  # noqa: BLE001 - the archive must not stop the replica
            if not isinstance(error, OSError | RaftallocError):
                self._engine.guard.report("audit", error)
            if self._failure != (
                problem := getattr(error, "strerror", None) or str(error) or repr(error)
            ):
                logger.warning(
                    "cannot archive events, so retention deletes nothing; "
                    "check that the directory exists, is writable and has free space",
                    directory=str(self._archive.path),
                    why=str(error),
                )
            self._failure = problem
        self._on_pass(self._archived_index, bool(self.problem))
        return not self.problem

    async def _run_io[*Arguments, Result](
        self, function: Callable[[*Arguments], Result], *arguments: *Arguments
    ) -> Result:
        """Run a file operation in a thread, and report a stall for as long as it is overdue."""
        timer = self._clock.call_later(STALL_SECONDS, self._report_stall)
        try:
            return await asyncio.wrap_future(start_thread("archive", partial(function, *arguments)))
        finally:
            timer.cancel()
            if self._is_stalled:
                self._is_stalled = False
                self._on_pass(self._archived_index, bool(self.problem))

    def _report_stall(self) -> None:
        self._is_stalled = True
        logger.warning(
            "the archive is not responding, so retention deletes nothing; check its mount",
            directory=str(self._archive.path),
            why=self.problem,
        )
        self._on_pass(self._archived_index, True)

    async def _archive_through(self, target: int) -> int:
        """Archive the stored blocks up to `target`, and return the last index that is safe."""
        await self._engine.wait_stored(target)
        segments = await self._run_io(self._archive.segments, self._issuer.cluster_id)
        segments = await self._set_lost_aside(list(filter(self._is_maintained, segments)))
        segments = [each for each in segments if each.owner == self._owner]
        if target:
            self._refuse_other_logs(segments)
        head = ChainHead(0, b"")
        while first := await self._store.read(head.index + 1, 1):
            index = first[0][0]
            if index > target or self._engine.gaps.next_to_repair is not None:
                break
            following = next((each for each in segments if each.last >= index), None)
            if following is not None and following.after < index:
                if following.last > self._engine.stored_index:
                    break  # This replica is catching up with its own archive.
                head = await self._confirm(following)
                continue
            if not head.chain or self._engine.gaps.is_missing_after(head.index):
                head = _head_before(*first[0])
            end = min(target, following.after) if following else target
            blocks = await self._read_blocks(index, end)
            written = await self._run_io(self._archive.write, self._issuer, head, blocks)
            self._confirmed.add(written)
            head = ChainHead(written.last, entries.decode_block(blocks[-1][1]).chain)
        return head.index

    def _is_maintained(self, segment: Segment) -> bool:
        if segment.owner == self._owner:
            return True
        owners = [owner_name(self._issuer.cluster_id, each) for each in self._members()]
        return min(owners, default="") == self._owner and segment.owner not in owners

    def _refuse_other_logs(self, segments: list[Segment]) -> None:
        """Raise for a file beyond this log that no catching up will reach."""
        for segment in segments:
            ahead = segment.last - self._engine.index
            has_jumped = segment.spans_restore and ahead >= JUMP_MIN
            # An entry that is half applied has its time already, so allow for equal times.
            if has_jumped or (ahead > 0 and segment.last_ms < self._engine.now_ms):
                raise DataDirectoryError(
                    f"{segment.name} was written by another cluster with the same id, such as a "
                    "restored copy; stop that, move its files elsewhere, and move back those that "
                    f"it put in {SET_ASIDE_PREFIX}INDEX/"
                )

    async def _set_lost_aside(self, segments: list[Segment]) -> list[Segment]:
        """Move away the files that end in entries which a restore lost, and return the others."""
        lowest, _ = await self._store.bounds()
        self._confirmed = {segment for segment in self._confirmed if segment.last >= lowest}
        kept = []
        for segment in segments:
            is_checked = segment in self._confirmed or segment.last < lowest
            if is_checked or self._engine.gaps.is_missing_after(segment.last - 1):
                kept.append(segment)
            elif restore := await find_restore_over(self._store, segment.last):
                moved_to = await self._run_io(self._archive.set_aside, segment, restore)
                logger.warning(
                    "moved an archive file with entries that a restore lost",
                    file=str(moved_to / segment.name),
                )
            else:
                kept.append(segment)
        return kept

    async def _confirm(self, segment: Segment) -> ChainHead:
        """Check that a file is an intact copy of this log, and return the chain at its end."""
        stored = await self._store.read(segment.last, 1)
        if self._engine.gaps.is_missing_after(segment.last - 1):
            head = ChainHead(segment.last, b"")
        elif stored and stored[0][0] == segment.last:
            head = ChainHead(segment.last, entries.decode_block(stored[0][1]).chain)
        else:
            head = None
        if head is None or (head.chain and not head.chain.hex().startswith(segment.chain_prefix)):
            raise DataDirectoryError(
                f"{segment.name} belongs to another log with the same cluster id; "
                "move that cluster's files elsewhere"
            )
        if segment not in self._confirmed:
            await self._run_io(self._archive.read, segment)
            self._confirmed.add(segment)
        return head

    async def _read_blocks(self, first: int, end: int) -> Blocks:
        """Read consecutive blocks for one file, stopping at a gap."""
        blocks: Blocks = []
        size = 0
        gaps = self._engine.gaps
        while size < SEGMENT_BYTES and (page := await self._store.read(first, _PAGE_BLOCKS)):
            for index, data in page:
                if index > end or (blocks and gaps.is_missing_after(blocks[-1][0])):
                    return blocks
                blocks.append((index, data))
                size += len(data)
            first = page[-1][0] + 1
            await self._clock.sleep(0)
        return blocks

    async def _reseal(self) -> bool:
        """Bring older files under the active key. A failure does not hold back retention."""
        problems = []
        key_ids = set[str]()
        try:
            files = await self._run_io(self._archive.all_files, self._issuer.cluster_id)
            files = [each for each in files if self._is_maintained(each[1])]
            owners = {(archive, segment.owner) for archive, segment in files}
            for archive, owner in owners | {(self._archive, self._owner)}:
                with suppress(PermissionError):  # A write-once volume.
                    await self._run_io(archive.remove_unfinished, owner)
            for archive, segment in files:
                try:
                    await self._run_io(archive.reseal, segment)
                except (OSError, RaftallocError) as error:
                    problems.append(str(error))
                key_ids.add(await self._run_io(archive.key_id, segment))
        except OSError:
            return False
        self.key_ids = key_ids
        if problems:
            logger.warning(
                "archive files keep their old encryption key", files=len(problems), why=problems[0]
            )
        return True


def _head_before(index: int, data: bytes) -> ChainHead:
    """Return the start of the log for its first block. Otherwise the predecessor is unknown."""
    block = entries.decode_block(data)
    first_chain = entries.next_chain(entries.CHAIN_START, index, block.entry, block.events)
    return ChainHead() if block.chain == first_chain else ChainHead(index - 1, b"")
