"""What one handle holds, whatever the group does with it: moves it, is about to end it, takes it back.

A holder with a lease hears of that with the next renewal, one without while it waits for it (`follow`) or when it uses
the handle. Of an end the event says all: to Get what has ended costs the group a search, and many may end at once.

A migrated allocation is taken up where it is now. The group grants the replacement first, and ends the old allocation
at a deadline, or when its holder gives it back. Once that is heard the handle is the replacement's: its id, node,
devices and fencing token, its lease. The old one is kept beside it until it ends, so that work can be carried over; and
if the replacement ends first, the handle goes back.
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
"""Reasons of an end that something is held after."""
_LIVE: Final = (
    types_pb2.Allocation.STATE_LIVE,
    types_pb2.Allocation.STATE_PREEMPTING,
    types_pb2.Allocation.STATE_MIGRATING,
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Move:
    """From one allocation to another that replaces it. deadline: when the old one ends; None: when it is given back."""

    old_id: int
    old_node_id: str
    new_id: int
    new_node_id: str
    deadline: datetime | None


class Holding:
    """One member. message: what it holds now; former: what it held before, while that has not ended."""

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
        """`news` when `message` was heard anew, `moved` with each move that it has followed.

        `lost` when the group took it back and gave nothing for it, perhaps more than once.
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
        """Its holder has said so, whether the group has heard it or not: that it ends is no loss."""

    def keep(self) -> None:
        """Renew its lease from now on."""
        ident = self.message.id
        self._keep_alive.keep(
            self.message, renewed=self.heard, lost=lambda error: self._ended(ident, error)
        )

    def heard(self, message: types_pb2.Allocation) -> None:
        """What the group says of it, or of what it was: moves, and moves that come to nothing, are followed."""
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
        """Ask the group how it stands, and follow that. no: why its lease can be renewed no more.

        Raises Unavailable, OutcomeUnknown.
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
        elif has_ended and has_former and self.former is not None:  # not given back meanwhile
            self._go_back()
        elif has_ended:
            self._over(latest, no)

    async def told(self, event: events_pb2.Event) -> None:
        """What has happened to what it holds. Raises Unavailable, OutcomeUnknown."""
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
        """Give the old place back: the work has moved."""
        former, self.former = self.former, None
        if former is not None:
            self._keep_alive.drop(former.id)
            await self._release(former, gone_is_fine=True)

    async def release(self) -> None:
        """Give back what it holds, wherever that is by now. Raises Rejected where the group ended it before."""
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
        if replacement:  # it was moved a moment ago
            await self._release(await self._get(replacement), gone_is_fine=True)

    async def _take_up(self, replacement_id: int) -> None:
        """Hold the replacement from now on, if it is live. Faults are tried again later."""
        try:
            found = await self._get(replacement_id)
        except RaftallocError as error:
            _log.warning("allocation %d moves, and is not followed yet: %s", self.message.id, error)
            return
        if found.state in _LIVE and not self._is_given_back and self.message.id != found.id:
            self._hold(found, has_ended=False)

    def _hold(self, found: types_pb2.Allocation, *, has_ended: bool) -> None:
        """This from now on. has_ended: what it held until now."""
        old, self.message = self.message, found
        self.former = None if has_ended else old
        self.keep()
        _log.info("allocation %d is now %d on node %s", old.id, found.id, found.node_id)
        self._moved(_move(old, found))

    def _over(self, ended: types_pb2.Allocation, no: RaftallocError | None = None) -> None:
        """The group took it back, and gave nothing for it."""
        self._keep_alive.drop(self.message.id)
        self._lost(_loss(ended, no))

    def _ended(self, ident: int, error: RaftallocError) -> None:
        """The keep-alive was told so."""
        if self.former is not None and ident == self.former.id:
            self.former = None
        elif ident == self.message.id and not self._is_given_back:
            self._do(self._another_or_lost(error))

    async def _another_or_lost(self, error: RaftallocError) -> None:
        """It may have been moved, or be back where it was."""
        try:
            await self.look(error)
        except RaftallocError as fault:
            _log.warning("what became of allocation %d is not known: %s", self.message.id, fault)
            self._lost(error)

    def _go_back(self) -> None:
        """The replacement came to nothing."""
        assert self.former is not None
        gone, self.message, self.former = self.message, self.former, None
        self._keep_alive.drop(gone.id)
        self._moved(_move(gone, self.message))

    async def _get(self, ident: int) -> types_pb2.Allocation:
        return (await self._client.allocator.get(allocator_pb2.GetRequest(id=ident))).allocation

    async def _find(self, ident: int) -> types_pb2.Allocation:
        """As `_get`; of one whose end has left the store only the id."""
        try:
            return await self._get(ident)
        except Rejected:
            return types_pb2.Allocation(id=ident)

    async def _release(self, message: types_pb2.Allocation, *, gone_is_fine: bool = False) -> int:
        """Answers its replacement, where it was being moved."""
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
    """Why it ended; where the group does not tell, what it said instead."""
    reason = ended.end_reason
    if not reason:
        return no or Rejected("ALREADY_ENDED", f"allocation {ended.id} has already ended")
    numbers = {"ended_ms": ended.ended_ms}
    return Rejected(reason, f"allocation {ended.id} has ended: {reason}", numbers=numbers)


async def follow(client: Client, holdings: Sequence[Holding]) -> None:
    """Tell these, all of one agent, what happens to them, until cancelled."""
    types = ("Migrating", *_VICTIM, _ENDED)
    wanted = events_pb2.EventFilter(types=types, agent_id=holdings[0].message.agent_id)
    request = events_pb2.WatchRequest(filter=wanted)
    while True:
        is_new = True  # what was before nobody tells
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
            _log.warning("what becomes of allocation %d is not told yet: %s", ident, error)
