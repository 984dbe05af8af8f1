"""Serialize the state for snapshots and content digests without stalling the event loop.

A small state is serialized immediately. A large one is serialized in slices of a few milliseconds
while entries continue to be applied. The result may take a second or two, but copy-on-write keeps
it consistent with the starting index (`core/codec/snapshot_writer.py`). Requests at the same index
share one result.
"""

from __future__ import annotations

import asyncio
import mmap
from collections import deque
from dataclasses import dataclass
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, cast

from raftalloc.core.codec.entries import Writing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.core.state.root import State
    from raftalloc.ports import Clock

PART_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Pace:
    """Time-slicing settings. States of up to `inline_rows_max` rows are serialized in one go."""

    at_once_rows: int = 4096
    turn_seconds: float = 0.004
    pause_seconds: float = 0.004


UNHURRIED: Final = Pace()


@dataclass(frozen=True, slots=True, eq=False)
class Recorded:
    """The serialized state at an index, with its hex content digest."""

    index: int
    state: bytes
    digest: str


class _Recording:
    """One serialization in progress."""

    def __init__(self, state: State, *, at_once: bool) -> None:
        self.state = state
        self.index = state.index
        self.waiting: list[Callable[[Recorded], None]] = []
        self._writing = Writing(state, at_once=at_once)
        self._steps = self._work()

    def step(self) -> bool:
        """Do one unit of work. Return False once finished and all callbacks have run."""
        return next(self._steps, None) is not None

    def give_up(self) -> None:
        """Abandon the job without running its callbacks."""
        self._writing.close()

    def _work(self) -> Iterator[bool]:
        for _ in self._writing:
            yield True
        pieces = self._writing.pieces
        # Use mmap: a bytearray is zeroed up front, which stalls as long as a full copy, and its
        # memory is not returned to the OS.
        state = memoryview(mmap.mmap(-1, sum(map(len, pieces)), mmap.MAP_PRIVATE))
        digest, end = blake2b(digest_size=32), 0
        for piece in pieces:
            for start in range(0, len(piece), PART_BYTES):
                part = memoryview(piece)[start : start + PART_BYTES]
                state[end : end + len(part)] = part
                digest.update(part)
                end += len(part)
                yield True
        # The buffer is never written again, so it can stand in for bytes.
        recorded = Recorded(self.index, cast("bytes", state), digest.hexdigest())
        for hear in self.waiting:
            hear(recorded)


class Recorder:
    """Schedules state serialization for one replica. Use only from the event loop."""

    def __init__(
        self,
        clock: Clock,
        *,
        failed: Callable[[BaseException], None],
        pace: Pace = UNHURRIED,
    ) -> None:
        """Create a snapshotter. `on_error` receives unexpected errors from its background task."""
        self._clock = clock
        self._failed = failed
        self._pace = pace
        self._under_way: deque[_Recording] = deque()
        self._task: asyncio.Task[None] | None = None

    def record(self, state: State, hear: Callable[[Recorded], None]) -> None:
        """Serialize the current state. For a small state, `callback` runs before this returns."""
        if _rows(state) <= self._pace.at_once_rows:
            recording = _Recording(state, at_once=True)
            recording.waiting.append(hear)
            _finish(recording)
            return
        latest = self._under_way[-1] if self._under_way else None
        if latest is None or latest.state is not state or latest.index != state.index:
            latest = _Recording(state, at_once=False)
            self._under_way.append(latest)
        latest.waiting.append(hear)
        if self._task is None:
            self._task = asyncio.create_task(self._go_on(), name="state-recorder")

    def finish(self) -> None:
        """Complete all pending jobs synchronously, before shutdown."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
        while self._under_way:
            _finish(self._under_way.popleft())

    def give_up(self) -> None:
        """Abandon all pending jobs after a fatal error."""
        while self._under_way:
            self._under_way.popleft().give_up()

    async def _go_on(self) -> None:
        try:
            while self._under_way:
                self._work()
                await self._clock.sleep(self._pace.pause_seconds)
            self._task = None
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self._failed(error)

    def _work(self) -> None:
        """Work on the oldest job for one time slice."""
        until = self._clock.monotonic() + self._pace.turn_seconds
        while self._under_way[0].step():
            if self._clock.monotonic() >= until:
                return
        self._under_way.popleft()


def _finish(recording: _Recording) -> None:
    while recording.step():
        pass


def _rows(state: State) -> int:
    """Estimate the serialization work in allocation rows; other records count as several."""
    sessions = state.sessions
    outcomes = sum(len(one.outcomes) for one in sessions.sessions.values())
    others = sessions.keys_count() + state.waiting_count() + outcomes
    return state.live_count() + 4 * (state.node_count() + others)
