"""Observe whether a task that returns from `wait_lost` wakes the task of a block.

asyncio's call graph says who will collect a task, but not who wakes when it ends. An event loop runs callbacks in
the order in which they were scheduled. So two markers that reschedule themselves enclose, in each turn of the loop,
the consequences of whatever was first scheduled between them. The block's own timers and I/O run outside them.
"""

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_TURNS: Final = 5
"""Enough for a watcher to resume and cancel the work, and for their group to end. The work runs meanwhile."""


class WakeupTrace:
    """Reports whether the watcher's next step wakes the owner within a few turns, or the owner races it."""

    def __init__(
        self,
        owner: asyncio.Task[object],
        watcher: asyncio.Task[object],
        report: Callable[[bool], None],
    ) -> None:
        self._owner = owner
        self._report = report
        # A race wakes the owner whenever the watcher ends. Cancelling `asyncio.wait` would leave the work running.
        self._is_race = _is_racing(_delegate(owner), watcher)
        self._pending: asyncio.Future[object] | None = None
        self._is_woken = False

    def begin_turn(self, turn: int = 1) -> None:
        awaited = _awaited(_delegate(self._owner))
        self._pending = None if awaited is None or awaited.done() else awaited
        if turn < _TURNS:
            self._owner.get_loop().call_soon(self.begin_turn, turn + 1)

    def end_turn(self, turn: int = 1) -> None:
        self._is_woken |= self._pending is not None and self._pending.done()
        if turn < _TURNS:
            self._owner.get_loop().call_soon(self.end_turn, turn + 1)
        else:
            self._report(self._is_woken or self._is_race)


async def resume_traced(traces: Sequence[WakeupTrace]) -> None:
    """Resume the current task between the markers of each trace."""
    if not traces:
        return
    loop = asyncio.get_running_loop()
    resumed = asyncio.Event()
    for trace in traces:
        loop.call_soon(trace.begin_turn)
    loop.call_soon(resumed.set)
    for trace in traces:
        loop.call_soon(trace.end_turn)
    await resumed.wait()


def collects(task: asyncio.Task[object], other: asyncio.Task[object]) -> bool:
    """Return whether `task` will collect `other`, as through `gather`, `wait` or a `TaskGroup`."""
    graphs = [asyncio.capture_call_graph(other)]
    while graphs:
        if graph := graphs.pop():
            if graph.future is task:
                return True
            graphs += graph.awaited_by
    return False


def _awaited(task: asyncio.Task[object]) -> asyncio.Future[object] | None:
    # asyncio has no public name for this. anyio reads it too.
    awaited: asyncio.Future[object] | None = task._fut_waiter  # type: ignore[attr-defined]
    return awaited


def _delegate(task: asyncio.Task[object]) -> asyncio.Task[object]:
    """Return the task that does the work of `task`, by following each direct `await` of a task."""
    while isinstance(awaited := _awaited(task), asyncio.Task) and not awaited.done():
        task = awaited
    return task


def _is_racing(task: asyncio.Task[object], other: asyncio.Task[object]) -> bool:
    """Return whether `task` is in an `asyncio.wait` that returns as soon as `other` ends."""
    graph = asyncio.capture_call_graph(task)
    frames = filter(None, (each.frame for each in graph.call_stack)) if graph else ()
    return any(
        frame.f_code is asyncio.wait.__code__
        and frame.f_locals["return_when"] == asyncio.FIRST_COMPLETED
        and other in frame.f_locals["fs"]
        for frame in frames
    )
