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

A stream on a follower can be up to a heartbeat behind.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.retry import check_timeout, loop_time
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.client.rpc.streams import closing, drop_seen_events, watch
from raftalloc.errors import OutcomeUnknown, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable, Sequence

    from raftalloc.client.rpc.retry import Caller

WATCHERS_MAX: Final = 4_096
"""The server's limit on filters per stream. Further watchers open another stream."""
LEADER_WATCHERS_MAX: Final = 64
"""Up to this many watchers stay on the leader, where events arrive one heartbeat sooner."""
PROGRESS_INTERVAL_S: Final = 5.0
"""Interval between progress notifications to idle watchers. Matches the server's interval."""
IDLE_TIMEOUT_S: Final = 15.0
"""Time after which a silent replica is abandoned, so that it cannot stall every watcher."""

UNREAD_EVENTS_MAX: Final = 4_096
"""Unread events at which a watcher is evicted from the shared stream."""
AHEAD_ENTRIES_MAX: Final = 10_000
"""A start index further ahead of the shared stream is sent to the server, which may reject it."""

_log = logging.getLogger(__name__)


class WatchMultiplexer:
    """Keeps shared streams open while they have watchers. Use from one event loop at a time."""

    def __init__(self, caller: Caller, *, single_method: str, shared_method: str) -> None:
        """Take the full method paths of the Watch and WatchMany RPCs."""
        self._caller = caller
        self._single_method = single_method
        self._shared_method = shared_method
        self._streams: list[_SharedStream] = []

    async def watch(
        self,
        request: events_pb2.WatchRequest,
        *,
        timeout: float | None = None,
        _anchor: object = None,  # Lives as long as the stream; see `Service`.
    ) -> AsyncGenerator[events_pb2.WatchResponse, None]:
        """Yield responses with the same guarantees as `rpc.streams.watch`."""
        resume_request = events_pb2.WatchRequest()
        resume_request.CopyFrom(request)
        timeout_s = self._caller.timeout if timeout is None else check_timeout(timeout)
        rejections = 0
        while True:
            watcher = Watcher(resume_request.filter, timeout_s)
            stream = self._join_stream(watcher)
            try:
                start_index = await watcher.wait_registered()
                rejections += start_index is None
                should_rejoin = rejections == 1 and not stream.is_unsupported
                if start_index is None or not _can_share(resume_request.from_index, start_index):
                    # Use the same replica: another may lag and stay silent until the next event.
                    dedicated = watch(
                        self._caller,
                        self._single_method,
                        resume_request,
                        timeout=timeout,
                        first_address=stream.address,
                    )
                    async with closing(dedicated) as responses:
                        async for response in responses:
                            resume_request.from_index = response.index + 1
                            yield response
                            if (
                                should_rejoin
                                if start_index is None
                                else response.index >= start_index
                            ):
                                break
                while (update := await watcher.next(resume_request.from_index)) is not None:
                    resume_request.from_index = update.index + 1
                    yield update
            finally:
                stream.leave(watcher)

    async def close(self) -> None:
        """Close all streams and fail their watchers."""
        for stream in self._streams:
            await stream.close()

    def _join_stream(self, watcher: Watcher) -> _SharedStream:
        """Add the watcher to a stream, opening one if needed."""
        self._streams = [each for each in self._streams if not each.is_closed]
        stream = next((each for each in self._streams if each.accepts_watchers), None)
        if stream is None:
            stream = _SharedStream(self._caller, self._shared_method)
            self._streams.append(stream)
        stream.join(watcher)
        return stream


def _can_share(from_index: int, start_index: int) -> bool:
    """Return whether a shared stream that is past `start_index` can serve a watch by itself."""
    return from_index == 0 or start_index < from_index <= start_index + AHEAD_ENTRIES_MAX


class _SharedStream:
    """A WatchMany call that reconnects until its last watcher leaves."""

    def __init__(self, caller: Caller, method: str) -> None:
        self.watchers: dict[Watcher, None] = {}
        self.address = ""
        """Address of the current replica."""
        self.is_closed = False
        self.is_unsupported = False
        """Whether the last replica tried lacks WatchMany."""
        self._caller = caller
        self._method = method
        self._task: asyncio.Task[None] | None = None
        self._index = 0
        self._next_progress_at = 0.0
        # Per-call state: registered filters, and additions and removals not yet sent.
        self._by_filter_id: dict[int, Watcher] = {}
        self._next_filter_id = self._acked_filters = 0
        self._joining: dict[Watcher, None] = {}
        self._dropped: list[int] = []
        self._changed = asyncio.Event()

    @property
    def accepts_watchers(self) -> bool:
        """Whether a watcher may join. A small stream on a former leader may be hung."""
        if len(self.watchers) > LEADER_WATCHERS_MAX:
            return len(self.watchers) < WATCHERS_MAX
        leader = self._caller.router.leader
        return not (self.address and leader) or self.address == leader

    def join(self, watcher: Watcher) -> None:
        """Add a watcher, which receives events once the replica registers its filter."""
        self.watchers[watcher] = self._joining[watcher] = None
        self._changed.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="shared watch")
            self._task.add_done_callback(self._on_task_done)

    def leave(self, watcher: Watcher, error: BaseException | None = None) -> None:
        """Remove a watcher, closing the stream if it was the last. Idempotent."""
        watcher.end(error)
        if watcher not in self.watchers:
            return
        del self.watchers[watcher]
        self._joining.pop(watcher, None)
        # The filter ID may belong to an earlier call.
        if self._by_filter_id.get(watcher.filter_id) is watcher:
            del self._by_filter_id[watcher.filter_id]
            self._dropped.append(watcher.filter_id)
            self._changed.set()
        if not self.watchers and self._task is not None:
            self.is_closed = True
            self._task.cancel()

    async def close(self) -> None:
        """Close the stream even if watchers remain."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Fail the remaining watchers, however the task ended."""
        self.is_closed = True
        error = None if task.cancelled() else task.exception()
        for watcher in self.watchers:
            watcher.end(error or Unavailable("the client is closed"))

    async def _run(self) -> None:
        failures = 0
        failed_at = 0.0
        while self.watchers:
            self.address = self._pick_follower() or self._caller.router.pick()
            responses = self._caller.router.transport(self.address).duplex(
                self._method, self._requests(), events_pb2.WatchManyResponse
            )
            try:
                async with (
                    closing(responses) as stream,
                    asyncio.timeout(IDLE_TIMEOUT_S) as idle_timeout,
                ):
                    async for response in stream:
                        idle_timeout.reschedule(loop_time() + IDLE_TIMEOUT_S)
                        failures = 0
                        self._dispatch(response)
                        if self.address == self._caller.router.leader and self._pick_follower():
                            break
                    else:
                        raise Unavailable(f"{self.address} ended the stream")
            except (Unavailable, OutcomeUnknown, TimeoutError) as error:
                failed_at = failed_at if failures else loop_time()
                self._handle_failure(error, failed_at)
                await self._caller.backoff(failures)
                failures += 1
            except RaftallocError as error:
                # A new filter may be the cause. Evict the new watchers to retry individually.
                self.is_unsupported = isinstance(error, UnknownMethod)
                _log.debug("shared stream rejected by %s: %s", self.address, error)
                new = [each for each in self.watchers if each.start_index is None]
                for watcher in new or list(self.watchers):
                    self.leave(watcher)

    def _handle_failure(self, error: RaftallocError | TimeoutError, since: float) -> None:
        """Record a failure and time out watchers. The outage began at `since`."""
        if isinstance(error, TimeoutError):
            error = Unavailable(f"no response from {self.address} for {IDLE_TIMEOUT_S:g} s")
        _log.debug("shared stream from %s failed: %s", self.address, error)
        self._caller.record_failure(self.address, error)
        for watcher in list(self.watchers):
            if loop_time() - max(since, watcher.created_at) >= watcher.timeout_s:
                self.leave(watcher, error)

    def _pick_follower(self) -> str:
        """Return a random follower if there are many watchers and one is known; else empty."""
        followers = (
            self._caller.router.followers if len(self.watchers) > LEADER_WATCHERS_MAX else ()
        )
        return followers[int(jitter() * len(followers))] if followers else ""

    async def _requests(self) -> AsyncGenerator[events_pb2.WatchManyRequest, None]:
        """Yield the filters to resume, then later additions and removals."""
        self._changed.set()  # Wake the previous call's iterator so that it exits.
        changed = self._changed = asyncio.Event()
        resuming = [each for each in self.watchers if each.start_index is not None]
        self._joining = {each: None for each in self.watchers if each.start_index is None}
        self._by_filter_id = {}
        self._dropped = []
        self._next_filter_id = self._acked_filters = 0
        if resuming:
            yield events_pb2.WatchManyRequest(
                from_index=self._index + 1, added=self._register_filters(resuming)
            )
        else:
            self._index = 0
        while changed is self._changed:
            if self._joining or self._dropped:
                joining = self._joining
                self._joining = {}
                dropped = self._dropped
                self._dropped = []
                yield events_pb2.WatchManyRequest(
                    added=self._register_filters(joining), dropped=dropped
                )
            else:
                changed.clear()
                await changed.wait()

    def _register_filters(self, watchers: Iterable[Watcher]) -> list[events_pb2.EventFilter]:
        """Assign filter IDs in the same order as the server, and return the filters."""
        for watcher in watchers:
            watcher.filter_id = self._next_filter_id
            self._by_filter_id[self._next_filter_id] = watcher
            self._next_filter_id += 1
        return [watcher.event_filter for watcher in watchers]

    def _dispatch(self, response: events_pb2.WatchManyResponse) -> None:
        """Deliver events and progress notifications, evicting slow watchers."""
        deliveries: dict[Watcher, list[events_pb2.Event]] = {}
        for matched in response.events:
            for filter_id in matched.filters:
                watcher = self._by_filter_id.get(filter_id)
                if watcher is not None:  # The watcher may have just left.
                    deliveries.setdefault(watcher, []).append(matched.event)
        progress_ids: Iterable[int] = range(self._acked_filters, response.filters)
        if not (response.events or progress_ids) or loop_time() >= self._next_progress_at:
            self._next_progress_at = loop_time() + PROGRESS_INTERVAL_S
            progress_ids = [
                filter_id for filter_id in self._by_filter_id if filter_id < response.filters
            ]
        for filter_id in progress_ids:
            if filter_id in self._by_filter_id:
                deliveries.setdefault(self._by_filter_id[filter_id], [])
        self._acked_filters = response.filters
        self._index = response.index
        for watcher, events in deliveries.items():
            if not watcher.deliver(events, response.index):
                self.leave(watcher)


class Watcher:
    """One subscriber's filter, unread events and terminal error."""

    def __init__(self, event_filter: events_pb2.EventFilter, timeout_s: float) -> None:
        self.event_filter = event_filter
        self.timeout_s = timeout_s
        self.created_at = loop_time()
        self.filter_id = -1
        """Filter ID in the current call, or -1 if not yet sent."""
        self.start_index: int | None = None
        """Events after this log index are delivered. None until the filter is registered."""
        self._unread: events_pb2.WatchResponse | None = None
        self._is_closed = False
        self._error: BaseException | None = None
        self._wake = asyncio.Event()

    async def wait_registered(self) -> int | None:
        """Wait for `start_index`. Return None if a dedicated stream is required."""
        await self._wait_ready()
        if self.start_index is None and self._error is not None:
            raise self._error
        return self.start_index

    async def next(self, from_index: int) -> events_pb2.WatchResponse | None:
        """Wait for unread events at or after `from_index`. Return None once ended."""
        await self._wait_ready()
        unread = self._unread
        self._unread = None
        if unread is None:
            if self._error is not None:
                raise self._error
            return None
        response = drop_seen_events(unread, (from_index, -1))
        response.index = max(response.index, from_index - 1)
        return response

    def deliver(self, events: Sequence[events_pb2.Event], index: int) -> bool:
        """Buffer the matching events up to `index`. Return False if the buffer is full."""
        if self.start_index is None:
            self.start_index = index
        if self._unread is None:
            self._unread = events_pb2.WatchResponse()
        elif events and len(self._unread.events) >= UNREAD_EVENTS_MAX:
            return False
        self._unread.events.extend(events)
        self._unread.index = index
        self._wake.set()
        return True

    def end(self, error: BaseException | None = None) -> None:
        """Stop delivery. Any error is raised after the buffered events have been read."""
        if not self._is_closed:
            self._is_closed = True
            self._error = error
            self._wake.set()

    async def _wait_ready(self) -> None:
        while self._unread is None and not self._is_closed:
            self._wake.clear()
            await self._wake.wait()
