"""Multiplex a client's watches over a shared WatchMany stream.

Messages cost the server more than the events in them. Each watcher therefore adds a filter to a
shared stream, and each event arrives once with the IDs of its matching filters. A failed stream
resumes on another replica after the last index received. With many watchers, the stream moves to a
follower so that it does not delay grants.

A watcher uses a dedicated stream in these cases:

- To catch up on events from before its filter was registered.
- After falling too far behind. It is evicted so that it cannot block others, then rejoins and
  catches up.
- When a server error may concern its filter. If the dedicated stream works, it rejoins, but only
  once.
- Permanently, if the replica is too old to support WatchMany.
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
"""The server's limit on filters per stream. Further watchers open another stream."""
FEW: Final = 64
"""Up to this many watchers stay on the leader, where events arrive one heartbeat sooner."""
LIFE_S: Final = 5.0
"""Interval between progress notifications to idle watchers. Matches the server's interval."""
SILENCE_S: Final = 15.0
"""Time after which a silent replica is abandoned, so that it cannot stall every watcher."""

BEHIND_EVENTS_MAX: Final = 4_096
"""Unread events at which a watcher is evicted from the shared stream."""

_log = logging.getLogger(__name__)


class Sharing:
    """Keeps shared streams open while they have watchers. Use from one event loop at a time."""

    def __init__(self, caller: Caller, *, alone: str, shared: str) -> None:
        """Take the full method paths of the Watch and WatchMany RPCs."""
        self._caller = caller
        self._alone = alone
        self._shared = shared
        self._streams: list[_Stream] = []

    async def watch(
        self, request: events_pb2.WatchRequest, *, timeout: float | None = None
    ) -> AsyncGenerator[events_pb2.WatchResponse, None]:
        """Yield responses with the same guarantees as `rpc.streams.watch`."""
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
                    # Use the same replica: another may lag and stay silent until the next event.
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
        """Close all streams and fail their watchers."""
        for stream in self._streams:
            await stream.close()

    def _joined(self, watcher: Watcher) -> _Stream:
        """Add the watcher to a stream, opening one if needed."""
        self._streams = [each for each in self._streams if not each.is_over]
        stream = next((each for each in self._streams if each.takes_more), None)
        if stream is None:
            stream = _Stream(self._caller, self._shared)
            self._streams.append(stream)
        stream.join(watcher)
        return stream


class _Stream:
    """A WatchMany call that reconnects until its last watcher leaves."""

    def __init__(self, caller: Caller, method: str) -> None:
        self.watchers: dict[Watcher, None] = {}
        self.address = ""
        """Address of the current replica."""
        self.is_over = False
        self.is_unknown = False
        """Whether the last replica tried lacks WatchMany."""
        self._caller = caller
        self._method = method
        self._task: asyncio.Task[None] | None = None
        self._index = 0
        self._life_at = 0.0
        # Per-call state: registered filters, and additions and removals not yet sent.
        self._numbered: dict[int, Watcher] = {}
        self._count = self._heard = 0
        self._coming: dict[Watcher, None] = {}
        self._dropped: list[int] = []
        self._changed = asyncio.Event()

    @property
    def takes_more(self) -> bool:
        """Whether a watcher may join. A small stream on a former leader may be hung."""
        if len(self.watchers) > FEW:
            return len(self.watchers) < WATCHERS_MAX
        leader = self._caller.router.leader
        return not (self.address and leader) or self.address == leader

    def join(self, watcher: Watcher) -> None:
        """Add a watcher, which receives events once the replica registers its filter."""
        self.watchers[watcher] = self._coming[watcher] = None
        self._changed.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="shared watch")
            self._task.add_done_callback(self._ended)

    def leave(self, watcher: Watcher, error: BaseException | None = None) -> None:
        """Remove a watcher, closing the stream if it was the last. Idempotent."""
        watcher.end(error)
        if watcher not in self.watchers:
            return
        del self.watchers[watcher]
        self._coming.pop(watcher, None)
        # The filter ID may belong to an earlier call.
        if self._numbered.get(watcher.number) is watcher:
            del self._numbered[watcher.number]
            self._dropped.append(watcher.number)
            self._changed.set()
        if not self.watchers and self._task is not None:
            self.is_over = True
            self._task.cancel()

    async def close(self) -> None:
        """Close the stream even if watchers remain."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail the remaining watchers, however the task ended."""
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
                # A new filter may be the cause. Evict the new watchers to retry individually.
                self.is_unknown = isinstance(error, UnknownMethod)
                _log.debug("shared stream rejected by %s: %s", self.address, error)
                new = [each for each in self.watchers if each.begins is None]
                for watcher in new or list(self.watchers):
                    self.leave(watcher)

    def _broken(self, error: RaftallocError | TimeoutError, since: float) -> None:
        """Record a failure and time out watchers. The outage began at `since`."""
        if isinstance(error, TimeoutError):
            error = Unavailable(f"no response from {self.address} for {SILENCE_S:g} s")
        _log.debug("shared stream from %s failed: %s", self.address, error)
        self._caller.failed(self.address, error)
        for watcher in list(self.watchers):
            if loop_time() - max(since, watcher.since) >= watcher.seconds:
                self.leave(watcher, error)

    def _beside_leader(self) -> str:
        """Return a random follower if there are many watchers and one is known; else empty."""
        followers = self._caller.router.followers if len(self.watchers) > FEW else ()
        return followers[int(jitter() * len(followers))] if followers else ""

    async def _requests(self) -> AsyncGenerator[events_pb2.WatchManyRequest, None]:
        """Yield the filters to resume, then later additions and removals."""
        self._changed.set()  # Wake the previous call's iterator so that it exits.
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
        """Assign filter IDs in the same order as the server, and return the filters."""
        for watcher in watchers:
            watcher.number = self._count
            self._numbered[self._count] = watcher
            self._count += 1
        return [watcher.wanted for watcher in watchers]

    def _tell(self, answer: events_pb2.WatchManyResponse) -> None:
        """Deliver events and progress notifications, evicting slow watchers."""
        told: dict[Watcher, list[events_pb2.Event]] = {}
        for passed in answer.events:
            for number in passed.filters:
                watcher = self._numbered.get(number)
                if watcher is not None:  # The watcher may have just left.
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


class Watcher:
    """One subscriber's filter, unread events and terminal error."""

    def __init__(self, wanted: events_pb2.EventFilter, seconds: float) -> None:
        self.wanted = wanted
        self.seconds = seconds
        self.since = loop_time()
        self.number = -1
        """Filter ID in the current call, or -1 if not yet sent."""
        self.begins: int | None = None
        """Events after this log index are delivered. None until the filter is registered."""
        self._unread: events_pb2.WatchResponse | None = None
        self._is_over = False
        self._error: BaseException | None = None
        self._wake = asyncio.Event()

    async def begun(self) -> int | None:
        """Wait for `start_index`. Return None if a dedicated stream is required."""
        await self._woken()
        if self.begins is None and self._error is not None:
            raise self._error
        return self.begins

    async def next(self, from_index: int) -> events_pb2.WatchResponse | None:
        """Wait for unread events at or after `from_index`. Return None once ended."""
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
        """Buffer the matching events up to `index`. Return False if the buffer is full."""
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
        """Stop delivery. Any error is raised after the buffered events have been read."""
        if not self._is_over:
            self._is_over, self._error = True, error
            self._wake.set()

    async def _woken(self) -> None:
        while self._unread is None and not self._is_over:
            self._wake.clear()
            await self._wake.wait()
