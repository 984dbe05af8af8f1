"""Tell holders of preemption, migration and loss.

One `Notices.Follow` long poll covers a manager's allocations. The leader adds the manager's later
grants to it and removes its releases, so those cost no further message. Any other difference between
the call and the trackers replaces the call. An overloaded replica is polled instead.
"""

import asyncio
import logging
import math
from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import FOLLOWED_IDS_MAX
from raftalloc.api.v1 import notices_pb2, types_pb2
from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.long_polls import long_poll_backoff
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.client.rpc.pings import IDLE_PING_AFTER_S
from raftalloc.client.rpc.timers import due_time, loop_time
from raftalloc.errors import (
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    RaftallocError,
    Unauthenticated,
    Unavailable,
)
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.client.client import Client
    from raftalloc.client.handles.tracking import AllocationTracker

FOLLOW_AFTER_S: Final = 0.5
"""An allocation that is released sooner needs no call."""
WAIT_S: Final = 600.0
LINGER_S: Final = 30.0
"""How long the call stays open without allocations, or urgent without a waiting task."""
PAUSE_S_MIN: Final = 0.05
PAUSE_S_PER_ID: Final = 0.0002
"""The time between calls grows with their size, up to `POLL_INTERVAL_S`."""
POLL_INTERVAL_S: Final = 1.0
FALLBACK_POLLS: Final = 30
"""Polls before a long poll is tried again."""

_log = logging.getLogger(__name__)


class AllocationMonitor:
    """Keeps trackers current until they are released or lost."""

    def __init__(self, client: Client) -> None:
        self._client = client
        client.allocator.on_followed = self._on_followed
        client.notices.on_followed = self._on_followed
        client.allocator.on_release = self._on_release
        self._ids: dict[AllocationTracker, int] = {}
        self._trackers: dict[int, list[AllocationTracker]] = {}
        self._followed: dict[int, int] = {}
        """The `preempt_ms` that the open call knows, by allocation ID."""
        self._follow_id = 1
        self._is_urgent = False
        self._waiters: set[asyncio.Future[None]] = set()
        self._used_at = self._waited_at = self._next_call_at = -math.inf
        self._outdated = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def add(self, tracker: AllocationTracker) -> None:
        """Follow a tracker. It calls this again whenever its state changes."""
        tracker.on_change = self.add
        self._used_at = loop_time()
        if (old_id := self._ids.pop(tracker, None)) is not None:
            self._trackers[old_id].remove(tracker)
            if not self._trackers[old_id]:
                del self._trackers[old_id]
        if tracker.is_held:
            self._ids[tracker] = tracker.message.id
            self._trackers.setdefault(tracker.message.id, []).append(tracker)
            if not self._is_followed(tracker):
                self._review_in(0 if self._waiters else FOLLOW_AFTER_S)

    async def attend(self, trackers: Sequence[AllocationTracker]) -> None:
        """Follow trackers urgently until cancelled. Raises if access is denied."""
        failure = asyncio.get_running_loop().create_future()
        self._waiters.add(failure)
        try:
            for tracker in trackers:
                self.add(tracker)
            if not self._is_urgent:
                self._review_in(0)
            await failure
        finally:
            self._waiters.remove(failure)
            self._waited_at = loop_time()

    async def stop_lingering(self) -> None:
        """End the call that stays open for the next allocation, if nothing is held."""
        if self._task is not None and not self._ids:
            self._outdated.set()
            await asyncio.wait([self._task], timeout=POLL_INTERVAL_S)

    async def close(self) -> None:
        for tracker in self._ids:
            tracker.on_change = None
            tracker.known_end.stop()
        self._ids = {}
        self._trackers = {}
        self._fail_waiters(closed_error())
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def _on_followed(self, follow_id: int, allocation_id: int) -> None:
        if follow_id == self._follow_id:
            self._followed[allocation_id] = 0

    def _on_release(self, allocation_id: int) -> None:
        self._followed.pop(allocation_id, None)
        if allocation_id in self._trackers:  # It was released by ID, or through another handle.
            self._review_in(0)

    def _is_followed(self, tracker: AllocationTracker) -> bool:
        return self._followed.get(tracker.message.id) == tracker.message.preempt_ms

    def _review_in(self, seconds: float) -> None:
        due_at = max(loop_time() + seconds, self._next_call_at)
        if self._timer is None or due_at < due_time(self._timer):
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_at(due_at, self._review)

    def _review(self) -> None:
        """Start, replace or end the call if it no longer matches the trackers."""
        self._timer = None
        if self._task is None or self._task.done():
            if self._ids:
                self._task = asyncio.create_task(self._run(), name="allocation-monitor")
        elif (
            self._is_urgent != self._needs_urgency()
            or not all(map(self._is_followed, self._ids))
            or (not self._ids and loop_time() >= self._used_at + LINGER_S)
        ):
            self._outdated.set()
        else:
            self._review_in(LINGER_S)

    def _needs_urgency(self) -> bool:
        return bool(self._waiters) or loop_time() < self._waited_at + LINGER_S

    async def _run(self) -> None:
        leave_trace()
        failures = polls_left = 0
        while self._ids:
            sent_at = loop_time()
            try:
                if polls_left:
                    polls_left -= 1
                    self._next_call_at = loop_time() + POLL_INTERVAL_S
                    await self._deliver(await self._poll())
                else:
                    await self._deliver(await self._follow())
                failures = 0
            except RaftallocError as error:
                is_refused = isinstance(error, Overloaded) and not polls_left
                level = logging.WARNING if is_refused else logging.DEBUG
                _log.log(level, "could not follow allocations: %s", error)
                if isinstance(error, Forbidden | Unauthenticated):
                    self._fail_waiters(error)
                elif is_refused or not isinstance(error, Unavailable | OutcomeUnknown):
                    polls_left = polls_left or FALLBACK_POLLS
                if loop_time() - sent_at > IDLE_PING_AFTER_S:  # The call had been working.
                    failures = 0
                await long_poll_backoff(failures)
                failures += 1
            await asyncio.sleep(self._next_call_at - loop_time())

    async def _follow(self) -> list[types_pb2.Allocation]:
        """Wait for changes, or until the call is outdated."""
        # If two handles of one allocation disagree, -1 makes the leader describe it.
        for allocation_id, trackers in self._trackers.items():
            known = {each.message.preempt_ms for each in trackers}
            self._followed[allocation_id] = known.pop() if len(known) == 1 else -1
        held = list(self._followed.items())
        self._is_urgent = self._needs_urgency()
        pause_s = min(PAUSE_S_MIN + PAUSE_S_PER_ID * len(held), POLL_INTERVAL_S)
        self._next_call_at = loop_time() + pause_s
        self._outdated.clear()
        self._review_in(LINGER_S)
        wait_ms = round(WAIT_S * 1000 * (1 + jitter()))
        requests = [
            notices_pb2.FollowRequest(held=dict(held[at : at + FOLLOWED_IDS_MAX]), wait_ms=wait_ms)
            for at in range(0, len(held), FOLLOWED_IDS_MAX)
        ]
        requests[-1].follow_id = self._follow_id
        calls = [
            asyncio.create_task(self._client.notices.follow(each, urgent=self._is_urgent))
            for each in requests
        ]
        tasks = [*calls, asyncio.create_task(self._outdated.wait())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if len(calls) > 1:  # Changes in the first call must not starve the others.
                await asyncio.wait(calls, timeout=FOLLOW_AFTER_S)
            return [each for call in calls if call.done() for each in call.result().changed]
        finally:
            self._followed, self._follow_id = {}, self._follow_id + 1
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll(self) -> list[types_pb2.Allocation]:
        """Read every allocation, and return those that have changed, like `_follow`."""
        ids = list(self._trackers)
        changed = []
        for at in range(0, len(ids), FOLLOWED_IDS_MAX):
            part = ids[at : at + FOLLOWED_IDS_MAX]
            found = await self._client.allocator.get_many(part)
            for allocation_id, message in zip(part, found, strict=True):
                known = {each.message.preempt_ms for each in self._trackers.get(allocation_id, ())}
                if message is None or message.replacement_id or known != {message.preempt_ms}:
                    changed.append(types_pb2.Allocation(id=allocation_id))
        return changed

    async def _deliver(self, changed: Iterable[types_pb2.Allocation]) -> None:
        await asyncio.gather(
            *(
                tracker.handle_change(message)
                for message in changed
                for tracker in self._trackers.get(message.id, ())
            )
        )

    def _fail_waiters(self, error: Exception) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(error)
