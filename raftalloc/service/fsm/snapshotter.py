"""Serialize the state for snapshots and content digests without stalling the event loop.

A small state is serialized immediately. A large one is serialized in slices of a few milliseconds
while entries continue to be applied. The result may take a second or two, but copy-on-write keeps
it consistent with the starting index (`core/codec/snapshot_writer.py`). Requests at the same index
share one result.

Copying the state at once would stall the event loop, and forking is unsafe with threads.
"""

import asyncio
import mmap
from collections import deque
from dataclasses import dataclass
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, cast

from raftalloc.core.codec.entries import SnapshotWriter
from raftalloc.service.fsm.gate import Gate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock

PART_BYTES: Final = 1 << 20
PAUSE_SECONDS_MAX: Final = 5.0
"""Bounds the pause after a slice in which the process was suspended. Events queue behind a snapshot."""
BUSY_SECONDS: Final = 0.2
"""How long a replica counts as busy after an entry. Large entries are several slices apart."""


@dataclass(frozen=True, slots=True)
class Pacing:
    """Time-slicing settings. States of up to `inline_rows_max` rows are serialized in one go.

    While entries are being applied, a pause lasts `busy_pause_ratio` times as long as the slice
    before it. Every replica snapshots at the same index, so a faster pace would delay all calls.
    """

    inline_rows_max: int = 4096
    slice_seconds: float = 0.002
    pause_seconds: float = 0.002
    busy_pause_ratio: float = 5


DEFAULT_PACING: Final = Pacing()


@dataclass(frozen=True, slots=True, eq=False)
class SerializedState:
    """The serialized state at an index, with its hex content digest."""

    index: int
    state: bytes
    digest: str


class _SerializationJob:
    """One serialization in progress."""

    def __init__(self, state: State, *, inline: bool) -> None:
        self.state = state
        self.index = state.index
        self.callbacks: list[Callable[[SerializedState], None]] = []
        self._writer = SnapshotWriter(state, at_once=inline)
        self._steps = self._serialize()

    def step(self) -> bool:
        """Do one unit of work. Return False once finished and all callbacks have run."""
        return next(self._steps, None) is not None

    def abort(self) -> None:
        """Abandon the job without running its callbacks."""
        self._writer.close()

    def _serialize(self) -> Iterator[bool]:
        for _ in self._writer:
            yield True
        pieces = self._writer.chunks
        # Use mmap: a bytearray is zeroed up front, which stalls as long as a full copy, and its
        # memory is not returned to the OS.
        state = memoryview(mmap.mmap(-1, sum(map(len, pieces)), mmap.MAP_PRIVATE))
        digest = blake2b(digest_size=32)
        end = 0
        for piece in pieces:
            for start in range(0, len(piece), PART_BYTES):
                part = memoryview(piece)[start : start + PART_BYTES]
                state[end : end + len(part)] = part
                digest.update(part)
                end += len(part)
                yield True
        # The buffer is never written again, so it can stand in for bytes.
        serialized = SerializedState(self.index, cast("bytes", state), digest.hexdigest())
        for callback in self.callbacks:
            callback(serialized)


class Snapshotter:
    """Schedules state serialization for one replica. Use only from the event loop."""

    def __init__(
        self,
        clock: Clock,
        *,
        on_error: Callable[[BaseException], None],
        pace: Pacing = DEFAULT_PACING,
        gate: Gate | None = None,
    ) -> None:
        """Create a snapshotter. `on_error` receives unexpected errors from its background task."""
        self._clock = clock
        self._on_error = on_error
        self._pace = pace
        self._gate = gate or Gate()
        self._jobs: deque[_SerializationJob] = deque()
        self._task: asyncio.Task[None] | None = None

    def serialize(self, state: State, callback: Callable[[SerializedState], None]) -> None:
        """Serialize the current state. For a small state, `callback` runs before this returns."""
        if _estimate_rows(state) <= self._pace.inline_rows_max:
            job = _SerializationJob(state, inline=True)
            job.callbacks.append(callback)
            _finish(job)
            return
        latest = self._jobs[-1] if self._jobs else None
        if latest is None or latest.state is not state or latest.index != state.index:
            latest = _SerializationJob(state, inline=False)
            self._jobs.append(latest)
        latest.callbacks.append(callback)
        if self._task is None:
            self._task = self._gate.spawn(self._run, name="state-recorder")

    def finish(self) -> None:
        """Complete all pending jobs synchronously, before shutdown."""
        task = self._task
        self._task = None
        if task is not None:
            task.cancel()
        while self._jobs:
            _finish(self._jobs.popleft())

    def abort(self) -> None:
        """Abandon all pending jobs after a fatal error."""
        while self._jobs:
            self._jobs.popleft().abort()

    async def _run(self) -> None:
        try:
            pace, index = self._pace, self._jobs[0].index if self._jobs else 0
            applied_at = self._clock.monotonic()
            while self._jobs:
                state, started = self._jobs[0].state, self._clock.monotonic()
                self._run_slice()
                now = self._clock.monotonic()
                if state.index != index:
                    index, applied_at = state.index, now
                ratio = pace.busy_pause_ratio if now - applied_at < BUSY_SECONDS else 0
                pause_seconds = min(ratio * (now - started), PAUSE_SECONDS_MAX)
                await self._clock.sleep(max(pace.pause_seconds, pause_seconds))
            self._task = None
        except Exception as error:  # noqa: BLE001 - any task error is fatal to the replica
            self._on_error(error)

    def _run_slice(self) -> None:
        """Work on the oldest job for one time slice."""
        deadline = self._clock.monotonic() + self._pace.slice_seconds
        while self._jobs[0].step():
            if self._clock.monotonic() >= deadline:
                return
        self._jobs.popleft()


def _finish(job: _SerializationJob) -> None:
    while job.step():
        pass


def _estimate_rows(state: State) -> int:
    """Estimate the serialization work in allocation rows; other records count as several."""
    sessions = state.sessions
    others = len(sessions.sessions) + sessions.keys_count() + state.pending_count()
    for provider in state.throttle.providers.values():
        others += len(provider.limits) + len(provider.holders)
    others += len(state.meters.retired)
    return state.live_count() + sessions.outcomes_count() + 4 * (state.node_count() + others)
