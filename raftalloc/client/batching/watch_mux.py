"""Watchers of one client share a stream to their replica: callers see watches, the wire sees one.

A message costs a replica more than an event in it, and a stream of each watcher is a message for each. So whoever
watches adds a filter to the stream there is; each event comes once, with the numbers of the filters that it passes.
Where the stream breaks it goes on at another replica behind what came last, for all of them. Likewise it leaves the
leader once many watch: what it spends on them, grants wait for.

What a watcher wants from before its filter was heard it gets by a stream of its own, up to there. One that reads too
slowly leaves the shared stream, so that nobody waits for it, and begins again like that behind what it was given last.
A watcher goes alone where a "no" may be meant for it, which it then hears there; if it was not, it comes back, once. It
stays alone where the replica is of an older version and has no such call.

One watcher of a shared stream (sharing.py), between what comes for it and whoever reads it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.client.rpc.retry import check_timeout, jitter, loop_time
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.client.rpc.streams import closing, fresh, watch
from raftalloc.errors import OutcomeUnknown, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable, Sequence

    from raftalloc.client.rpc.retry import Caller

WATCHERS_MAX: Final = 4_096
"""As many filters as a replica takes on one stream; more have another."""
FEW: Final = 64
"""So many may keep the leader busy: they hear of a grant a heartbeat earlier there."""
LIFE_S: Final = 5.0
"""After which a watcher without events hears how far the stream is. A replica says it as often."""
SILENCE_S: Final = 15.0
"""After which a replica is left that says nothing: else all would hang with it."""

_log = logging.getLogger(__name__)


class Sharing:
    """Has a stream while anybody watches. Belongs to one event loop at a time."""

    def __init__(self, caller: Caller, *, alone: str, shared: str) -> None:
        """The methods for one watcher and for many."""
        self._caller = caller
        self._alone = alone
        self._shared = shared
        self._streams: list[_Stream] = []

    async def watch(
        self, request: events_pb2.WatchRequest, *, timeout: float | None = None
    ) -> AsyncGenerator[events_pb2.WatchResponse, None]:
        """As streams.watch."""
        asked = events_pb2.WatchRequest()
        asked.CopyFrom(request)
        seconds = self._caller.timeout if timeout is None else check_timeout(timeout)
        refusals = 0
        while True:
            watcher = Watcher(asked.filter, seconds)
            stream = self._joined(watcher)
            try:
                begins = await watcher.begun()
                refusals += begins is None
                comes_back = refusals == 1 and not stream.is_unknown
                if begins is None or 0 < asked.from_index <= begins:
                    # The same replica is asked: another may be behind, and say nothing until something happens.
                    alone = watch(
                        self._caller, self._alone, asked, timeout=timeout, first=stream.address
                    )
                    async with closing(alone) as responses:
                        async for response in responses:
                            asked.from_index = response.index + 1
                            yield response
                            if comes_back if begins is None else response.index >= begins:
                                break
                while (heard := await watcher.next(asked.from_index)) is not None:
                    asked.from_index = heard.index + 1
                    yield heard
            finally:
                stream.leave(watcher)

    async def close(self) -> None:
        """Whoever still watches is told."""
        for stream in self._streams:
            await stream.close()

    def _joined(self, watcher: Watcher) -> _Stream:
        """A stream, with this watcher."""
        self._streams = [each for each in self._streams if not each.is_over]
        stream = next((each for each in self._streams if each.takes_more), None)
        if stream is None:
            stream = _Stream(self._caller, self._shared)
            self._streams.append(stream)
        stream.join(watcher)
        return stream


class _Stream:
    """One call, and another where it breaks, until nobody watches any more."""

    def __init__(self, caller: Caller, method: str) -> None:
        self.watchers: dict[Watcher, None] = {}
        self.address = ""
        """Of the replica that is asked."""
        self.is_over = False
        self.is_unknown = False
        """Whether the replica that was asked last has no such call."""
        self._caller = caller
        self._method = method
        self._task: asyncio.Task[None] | None = None
        self._index = 0
        self._life_at = 0.0
        # Of the present call: who has which number, who has none yet, and what the replica is still to be told.
        self._numbered: dict[int, Watcher] = {}
        self._count = self._heard = 0
        self._coming: dict[Watcher, None] = {}
        self._dropped: list[int] = []
        self._changed = asyncio.Event()

    @property
    def takes_more(self) -> bool:
        """Whether it has room; a few watchers are where the leader was, which may be a replica that hangs."""
        if len(self.watchers) > FEW:
            return len(self.watchers) < WATCHERS_MAX
        leader = self._caller.router.leader
        return not (self.address and leader) or self.address == leader

    def join(self, watcher: Watcher) -> None:
        """It hears of what happens once the replica knows its filter."""
        self.watchers[watcher] = self._coming[watcher] = None
        self._changed.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="shared watch")
            self._task.add_done_callback(self._ended)

    def leave(self, watcher: Watcher, error: BaseException | None = None) -> None:
        """It hears nothing more; the last one ends the stream. May be called twice."""
        watcher.end(error)
        if watcher not in self.watchers:
            return
        del self.watchers[watcher]
        self._coming.pop(watcher, None)
        if self._numbered.get(watcher.number) is watcher:  # its number may be of an earlier call
            del self._numbered[watcher.number]
            self._dropped.append(watcher.number)
            self._changed.set()
        if not self.watchers and self._task is not None:
            self.is_over = True
            self._task.cancel()

    async def close(self) -> None:
        """End, whoever watches."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Whatever happened, nobody is left waiting."""
        self.is_over = True
        error = None if task.cancelled() else task.exception()
        for watcher in self.watchers:
            watcher.end(error or Unavailable("the client is closed"))

    async def _run(self) -> None:
        breaks, broken_at = 0, 0.0
        while self.watchers:
            self.address = self._beside_leader() or self._caller.router.pick()
            answers = self._caller.router.transport(self.address).duplex(
                self._method, self._requests(), events_pb2.WatchManyResponse
            )
            try:
                async with closing(answers) as stream, asyncio.timeout(SILENCE_S) as silence:
                    async for answer in stream:
                        silence.reschedule(loop_time() + SILENCE_S)
                        breaks = 0
                        self._tell(answer)
                        if self.address == self._caller.router.leader and self._beside_leader():
                            break
                    else:
                        raise Unavailable(f"{self.address} ended the stream")
            except (Unavailable, OutcomeUnknown, TimeoutError) as error:
                broken_at = broken_at if breaks else loop_time()
                self._broken(error, broken_at)
                await self._caller.pause(breaks)
                breaks += 1
            except RaftallocError as error:
                # Perhaps it is meant for a filter that was new: each of those is told by itself, and the others go on.
                self.is_unknown = isinstance(error, UnknownMethod)
                _log.debug("shared stream refused by %s: %s", self.address, error)
                new = [each for each in self.watchers if each.begins is None]
                for watcher in new or list(self.watchers):
                    self.leave(watcher)

    def _broken(self, error: RaftallocError | TimeoutError, since: float) -> None:
        """The call broke, and nothing was heard since then: whoever has waited for too long is told."""
        if isinstance(error, TimeoutError):
            error = Unavailable(f"{self.address} has said nothing for {SILENCE_S:g} s")
        _log.debug("shared stream from %s broke: %s", self.address, error)
        self._caller.failed(self.address, error)
        for watcher in list(self.watchers):
            if loop_time() - max(since, watcher.since) >= watcher.seconds:
                self.leave(watcher, error)

    def _beside_leader(self) -> str:
        """Where many watch, a replica that follows, if one is known; else empty."""
        followers = self._caller.router.followers if len(self.watchers) > FEW else ()
        return followers[int(jitter() * len(followers))] if followers else ""

    async def _requests(self) -> AsyncGenerator[events_pb2.WatchManyRequest, None]:
        """What a call says: first who goes on from where the last one broke, then who comes and leaves."""
        self._changed.set()  # a call that broke may still ask for a moment
        changed = self._changed = asyncio.Event()
        going_on = [each for each in self.watchers if each.begins is not None]
        self._coming = {each: None for each in self.watchers if each.begins is None}
        self._numbered, self._dropped = {}, []
        self._count = self._heard = 0
        if going_on:
            yield events_pb2.WatchManyRequest(
                from_index=self._index + 1, added=self._number(going_on)
            )
        else:
            self._index = 0
        while changed is self._changed:
            if self._coming or self._dropped:
                coming, self._coming = self._coming, {}
                dropped, self._dropped = self._dropped, []
                yield events_pb2.WatchManyRequest(added=self._number(coming), dropped=dropped)
            else:
                changed.clear()
                await changed.wait()

    def _number(self, watchers: Iterable[Watcher]) -> list[events_pb2.EventFilter]:
        """Their filters, numbered as the replica does."""
        for watcher in watchers:
            watcher.number = self._count
            self._numbered[self._count] = watcher
            self._count += 1
        return [watcher.wanted for watcher in watchers]

    def _tell(self, answer: events_pb2.WatchManyResponse) -> None:
        """To each its events."""
        told: dict[Watcher, list[events_pb2.Event]] = {}
        for passed in answer.events:
            for number in passed.filters:
                watcher = self._numbered.get(number)
                if watcher is not None:  # it may have left a moment ago
                    told.setdefault(watcher, []).append(passed.event)
        began: Iterable[int] = range(self._heard, answer.filters)
        if not (answer.events or began) or loop_time() >= self._life_at:
            self._life_at = loop_time() + LIFE_S
            began = [number for number in self._numbered if number < answer.filters]
        for number in began:
            if number in self._numbered:
                told.setdefault(self._numbered[number], [])
        self._heard, self._index = answer.filters, answer.index
        for watcher, events in told.items():
            if not watcher.hear(events, answer.index):
                self.leave(watcher)


BEHIND_EVENTS_MAX: Final = 4_096
"""A watcher that has as many unread is given no more."""


class Watcher:
    """What one has not read yet, and how it ends."""

    def __init__(self, wanted: events_pb2.EventFilter, seconds: float) -> None:
        """`seconds`: without an answer, after which it gives up."""
        self.wanted = wanted
        self.seconds = seconds
        self.since = loop_time()
        self.number = -1
        """Of its filter on the present call; -1: the replica has not been told."""
        self.begins: int | None = None
        """It hears all that happens behind this index; None: it is not heard yet."""
        self._unread: events_pb2.WatchResponse | None = None
        self._is_over = False
        self._error: BaseException | None = None
        self._wake = asyncio.Event()

    async def begun(self) -> int | None:
        """`begins`, as soon as it is known. None: it has to go alone."""
        await self._woken()
        if self.begins is None and self._error is not None:
            raise self._error
        return self.begins

    async def next(self, from_index: int) -> events_pb2.WatchResponse | None:
        """What came since the last time, of these indices. None: nothing more will."""
        await self._woken()
        unread, self._unread = self._unread, None
        if unread is None:
            if self._error is not None:
                raise self._error
            return None
        response = fresh(unread, (from_index, -1))
        response.index = max(response.index, from_index - 1)
        return response

    def hear(self, events: Sequence[events_pb2.Event], index: int) -> bool:
        """All that it wants up to this index. False: it has too much to read already."""
        if self.begins is None:
            self.begins = index
        if self._unread is None:
            self._unread = events_pb2.WatchResponse()
        elif events and len(self._unread.events) >= BEHIND_EVENTS_MAX:
            return False
        self._unread.events.extend(events)
        self._unread.index = index
        self._wake.set()
        return True

    def end(self, error: BaseException | None = None) -> None:
        """It hears nothing more here."""
        if not self._is_over:
            self._is_over, self._error = True, error
            self._wake.set()

    async def _woken(self) -> None:
        while self._unread is None and not self._is_over:
            self._wake.clear()
            await self._wake.wait()
