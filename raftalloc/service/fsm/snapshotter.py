"""The state as it is at an index, in bytes: what snapshots and digests of the content begin with.

A small state is written at once. A large one is written by a task that works for a few milliseconds, then lets
everybody else have as many, while entries go on being applied: it comes a second or two later, and is the state of that
index all the same (`core/codec/snapshot_writer.py`). Who asks at the same index gets the same bytes.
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
    """at_once_rows: a state of so many is written in a few milliseconds, and not in turns."""

    at_once_rows: int = 4096
    turn_seconds: float = 0.004
    pause_seconds: float = 0.004


UNHURRIED: Final = Pace()


@dataclass(frozen=True, slots=True, eq=False)
class Recorded:
    """The state at an index. digest: of its bytes, hex; the digest of the content."""

    index: int
    state: bytes
    digest: str


class _Recording:
    """One state on its way into bytes."""

    def __init__(self, state: State, *, at_once: bool) -> None:
        self.state = state
        self.index = state.index
        self.waiting: list[Callable[[Recorded], None]] = []
        self._writing = Writing(state, at_once=at_once)
        self._steps = self._work()

    def step(self) -> bool:
        """Do a part of the work; False: all is done, and everybody was told."""
        return next(self._steps, None) is not None

    def give_up(self) -> None:
        """Nobody wants it any more."""
        self._writing.close()

    def _work(self) -> Iterator[bool]:
        for _ in self._writing:
            yield True
        pieces = self._writing.pieces
        # No bytearray: that is cleared at once, as long a pause as copying all, and its room stays with the process.
        state = memoryview(mmap.mmap(-1, sum(map(len, pieces)), mmap.MAP_PRIVATE))
        digest, end = blake2b(digest_size=32), 0
        for piece in pieces:
            for start in range(0, len(piece), PART_BYTES):
                part = memoryview(piece)[start : start + PART_BYTES]
                state[end : end + len(part)] = part
                digest.update(part)
                end += len(part)
                yield True
        # Nobody writes to it any more.
        recorded = Recorded(self.index, cast("bytes", state), digest.hexdigest())
        for hear in self.waiting:
            hear(recorded)


class Recorder:
    """Writes down the state of one replica. Event loop only."""

    def __init__(
        self,
        clock: Clock,
        *,
        failed: Callable[[BaseException], None],
        pace: Pace = UNHURRIED,
    ) -> None:
        """`failed` hears of an exception, which is a bug."""
        self._clock = clock
        self._failed = failed
        self._pace = pace
        self._under_way: deque[_Recording] = deque()
        self._task: asyncio.Task[None] | None = None

    def record(self, state: State, hear: Callable[[Recorded], None]) -> None:
        """Have it written as it is now; `hear` is called before this answers where it is small."""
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
        """At once, whatever is under way: the replica is about to stop."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
        while self._under_way:
            _finish(self._under_way.popleft())

    def give_up(self) -> None:
        """Nobody wants any of it: the replica has failed."""
        while self._under_way:
            self._under_way.popleft().give_up()

    async def _go_on(self) -> None:
        try:
            while self._under_way:
                self._work()
                await self._clock.sleep(self._pace.pause_seconds)
            self._task = None
        except Exception as error:  # noqa: BLE001 - the boundary of a task: the replica dies of it
            self._failed(error)

    def _work(self) -> None:
        """For one turn."""
        until = self._clock.monotonic() + self._pace.turn_seconds
        while self._under_way[0].step():
            if self._clock.monotonic() >= until:
                return
        self._under_way.popleft()


def _finish(recording: _Recording) -> None:
    while recording.step():
        pass


def _rows(state: State) -> int:
    """About how much there is to write, in rows of allocations; a node costs as much as some of them."""
    sessions = state.sessions
    outcomes = sum(len(one.outcomes) for one in sessions.sessions.values())
    others = sessions.keys_count() + state.waiting_count() + outcomes
    return state.live_count() + 4 * (state.node_count() + others)
