"""Track an allocation through migration, preemption and loss.

Changes arrive with lease renewals, other calls on the handle, or `watch_allocations`. An `Ended`
event is used directly where possible, because looking up an ended allocation requires a server-side
search and many may end at once.

Migration is make-before-break: the cluster grants a replacement, then ends the original on release
or at a deadline. The tracker switches to the replacement and keeps the original alive so that work
can be transferred. If the replacement ends first, the tracker reverts to the original.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.client.handles.acquire import release_message
from raftalloc.client.model.times import moment_of
from raftalloc.errors import Compacted, OutcomeUnknown, RaftallocError, Rejected, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence
    from datetime import datetime

    from raftalloc.client.client import Client
    from raftalloc.client.handles.keepalive import KeepAlive

ENDED_CODES: Final = ("ALREADY_ENDED", "LEASE_EXPIRED", "UNKNOWN_ALLOCATION")
_ENDED: Final = "Ended"
_VICTIM: Final = ("Preempting", "Spared")
_MOVES: Final = ("MIGRATED", "MIGRATION_UNDONE")
"""End reasons after which the holder still has another allocation."""
_LIVE: Final = (
    types_pb2.Allocation.STATE_LIVE,
    types_pb2.Allocation.STATE_PREEMPTING,
    types_pb2.Allocation.STATE_MIGRATING,
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Move:
    """A migration from one allocation to its replacement.

    Attributes:
        old_id: ID of the replaced allocation.
        old_node_id: Its node.
        new_id: ID of the replacement.
        new_node_id: Its node.
        deadline: When the old allocation ends; None if it lasts until released.
    """

    old_id: int
    old_node_id: str
    new_id: int
    new_node_id: str
    deadline: datetime | None


class Holding:
    """Tracks one member: its current allocation (`message`) and any live predecessor."""

    def __init__(
        self,
        client: Client,
        keep_alive: KeepAlive,
        message: types_pb2.Allocation,
        *,
        news: Callable[[], None],
        moved: Callable[[Move], None],
        lost: Callable[[RaftallocError], None],
    ) -> None:
        """Register callbacks for state updates, migrations and loss.

        `on_loss` fires, possibly more than once, when the allocation ends without a replacement.
        """
        self._client = client
        self._keep_alive = keep_alive
        self._news = news
        self._moved = moved
        self._lost = lost
        self._tasks: set[asyncio.Task[object]] = set()
        self.message = message
        self.former: types_pb2.Allocation | None = None
        self.released = False
        self._is_given_back = False
        """Set once the holder calls `release`, even if the RPC fails. A later end is not a loss."""

    def keep(self) -> None:
        ident = self.message.id
        self._keep_alive.keep(
            self.message, renewed=self.heard, lost=lambda error: self._ended(ident, error)
        )

    def heard(self, message: types_pb2.Allocation) -> None:
        """Record new state of the current or previous allocation, following any migration."""
        if self.former is not None and message.id == self.former.id:
            self.former = message
            if not message.replacement_id:
                self._go_back()
        elif message.id == self.message.id:
            self.message = message
            self._news()
            if message.replacement_id and not self._tasks:
                self._do(self._take_up(message.replacement_id))

    async def look(self, no: RaftallocError | None = None) -> None:
        """Fetch the allocation's state and follow any migration or loss.

        `renewal_error` is the error that stopped lease renewal, if any. Raises `Unavailable` or
        `OutcomeUnknown`.
        """
        held = self.message.id
        found = latest = await self._find(held)
        while latest.replacement_id:
            latest = await self._find(latest.replacement_id)
        has_former = self.former is not None and (await self._find(self.former.id)).state in _LIVE
        if self._is_given_back or self.message.id != held:
            return
        has_ended = no is not None or found.state not in _LIVE
        if not has_ended:
            self.message = found
            self._news()
        if latest.id != held and latest.state in _LIVE:
            self._hold(latest, has_ended=has_ended)
        # Recheck `previous`: it may have been released during the await.
        elif has_ended and has_former and self.former is not None:
            self._go_back()
        elif has_ended:
            self._over(latest, no)

    async def told(self, event: events_pb2.Event) -> None:
        """Apply an event for this allocation. Raises `Unavailable` or `OutcomeUnknown`."""
        detail = json.loads(event.detail_json)
        if event.type in _VICTIM:
            self.message.preempt_ms = detail.get("deadline_ms", 0)
            self._news()
        elif event.type != _ENDED or detail["reason"] in _MOVES or self.former is not None:
            await self.look()
        elif not self._is_given_back:
            ended = types_pb2.Allocation(
                id=event.subject, end_reason=detail["reason"], ended_ms=event.at_ms
            )
            self._over(ended)

    async def finish_move(self) -> None:
        """Release the previous allocation after a migration."""
        former, self.former = self.former, None
        if former is not None:
            self._keep_alive.drop(former.id)
            await self._release(former, gone_is_fine=True)

    async def release(self) -> None:
        """Release the allocation and any replacement. Raises `Rejected` if already ended."""
        if self.released:
            return
        self._is_given_back = True
        for task in self._tasks:
            task.cancel()
        await self.finish_move()
        self._keep_alive.drop(self.message.id)
        try:
            replacement = await self._release(self.message)
        except Rejected as error:
            if error.code not in ENDED_CODES:
                raise
            found = await self._find(self.message.id)
            self.released = True
            replacement = found.replacement_id
            if not replacement:
                self._lost(_loss(found, error))
                raise
        self.released = True
        if replacement:  # A migration raced with the release.
            await self._release(await self._get(replacement), gone_is_fine=True)

    async def _take_up(self, replacement_id: int) -> None:
        """Switch to the replacement if it is live. After an error, the next update retries."""
        try:
            found = await self._get(replacement_id)
        except RaftallocError as error:
            _log.warning(
                "could not follow the migration of allocation %d, will retry: %s",
                self.message.id,
                error,
            )
            return
        if found.state in _LIVE and not self._is_given_back and self.message.id != found.id:
            self._hold(found, has_ended=False)

    def _hold(self, found: types_pb2.Allocation, *, has_ended: bool) -> None:
        """Make the replacement current, keeping the old allocation unless it `has_ended`."""
        old, self.message = self.message, found
        self.former = None if has_ended else old
        self.keep()
        _log.info("allocation %d was replaced by %d on node %s", old.id, found.id, found.node_id)
        self._moved(_move(old, found))

    def _over(self, ended: types_pb2.Allocation, no: RaftallocError | None = None) -> None:
        """Stop renewing and report that the allocation ended without a replacement."""
        self._keep_alive.drop(self.message.id)
        self._lost(_loss(ended, no))

    def _ended(self, ident: int, error: RaftallocError) -> None:
        if self.former is not None and ident == self.former.id:
            self.former = None
        elif ident == self.message.id and not self._is_given_back:
            self._do(self._another_or_lost(error))

    async def _another_or_lost(self, error: RaftallocError) -> None:
        """Check for a migration or rollback before reporting a failed renewal as a loss."""
        try:
            await self.look(error)
        except RaftallocError as fault:
            _log.warning(
                "could not determine the state of allocation %d: %s", self.message.id, fault
            )
            self._lost(error)

    def _go_back(self) -> None:
        """Return to the previous allocation after its replacement has ended."""
        assert self.former is not None
        gone, self.message, self.former = self.message, self.former, None
        self._keep_alive.drop(gone.id)
        self._moved(_move(gone, self.message))

    async def _get(self, ident: int) -> types_pb2.Allocation:
        return (await self._client.allocator.get(allocator_pb2.GetRequest(id=ident))).allocation

    async def _find(self, ident: int) -> types_pb2.Allocation:
        """Get an allocation, or an ID-only placeholder if its history is no longer stored."""
        try:
            return await self._get(ident)
        except Rejected:
            return types_pb2.Allocation(id=ident)

    async def _release(self, message: types_pb2.Allocation, *, gone_is_fine: bool = False) -> int:
        """Release an allocation and return the ID of its replacement, or 0."""
        try:
            return (await self._client.allocator.release(release_message(message))).replacement_id
        except Rejected as error:
            if not (gone_is_fine and error.code in ENDED_CODES):
                raise
            return 0

    def _do(self, coroutine: Coroutine[Any, Any, object]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine, name=f"follow-{self.message.id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _move(old: types_pb2.Allocation, new: types_pb2.Allocation) -> Move:
    return Move(old.id, old.node_id, new.id, new.node_id, moment_of(old.migrate_ms))


def _loss(ended: types_pb2.Allocation, no: RaftallocError | None) -> RaftallocError:
    """Build an error from the end reason, falling back to `fallback` if it is unknown."""
    reason = ended.end_reason
    if not reason:
        return no or Rejected("ALREADY_ENDED", f"allocation {ended.id} has already ended")
    numbers = {"ended_ms": ended.ended_ms}
    return Rejected(reason, f"allocation {ended.id} has ended: {reason}", numbers=numbers)


async def follow(client: Client, holdings: Sequence[Holding]) -> None:
    """Deliver events to trackers, which must share one agent, until cancelled."""
    types = ("Migrating", *_VICTIM, _ENDED)
    wanted = events_pb2.EventFilter(types=types, agent_id=holdings[0].message.agent_id)
    request = events_pb2.WatchRequest(filter=wanted)
    while True:
        is_new = True  # A new watch misses earlier events, so refresh once it starts.
        try:
            async with contextlib.aclosing(client.events.watch(request)) as stream:
                async for response in stream:
                    for holding in holdings if is_new else ():
                        await holding.look()
                    is_new = False
                    for event in response.events:
                        for holding in holdings:
                            if event.subject == holding.message.id:
                                await holding.told(event)
        except (Compacted, Unavailable, OutcomeUnknown) as error:
            ident = holdings[0].message.id
            _log.warning("watch for allocation %d failed, will retry: %s", ident, error)
