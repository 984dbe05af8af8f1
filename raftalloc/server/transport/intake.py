"""Run the frequent calls of all connections in batches.

The intake loop takes every call that is ready, whether it has just arrived, its entry has been applied or
its subject has changed, and advances them all in one step of the gate. The proposer cannot run in between,
so the commands of one batch share a log entry. Nothing waits for company: batches grow only with load.

A call is a generator (see `service.steps`), and has no task or timer of its own. This module schedules
calls, and knows nothing of messages, the state or Raft.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftalloc.api.ranks import ESSENTIAL
from raftalloc.core import work
from raftalloc.memory import drop_tracebacks
from raftalloc.server.transport.admission import WAIT_SHARE
from raftalloc.service.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import Clock
    from raftalloc.server.rpc import Call
    from raftalloc.server.transport.admission import Admission
    from raftalloc.service.fsm.gate import Gate
    from raftalloc.service.steps import Steps

    OnDone = Callable[[Any, BaseException | None], None]

Result = TypeVar("Result")

BATCH_WRITES_MAX: Final = 1_024
BATCH_POLLS_MAX: Final = 128
"""Long polls come last in a batch, so that a mass wake-up delays an entry by only this many."""
_STEP_COST: Final = 30


class Intake:
    """The intake loop of one replica."""

    def __init__(self, *, gate: Gate, clock: Clock, admission: Admission) -> None:
        """`clock` measures the calls' deadlines."""
        self.gate = gate
        self.timeouts = TimerWheel(clock)
        self._clock = clock
        self._admission = admission
        self._ready_writes: deque[Ticket] = deque()
        self._ready_polls: deque[Ticket] = deque()
        self._is_scheduled = False

    def start(self, steps: Steps[Any], call: Call, on_done: OnDone, *, is_poll: bool) -> Ticket:
        """Run a call up to `in_turn`, which must precede any use of the state.

        `on_done` gets the result and None, or None and the exception. It may be called at once.
        """
        ticket = Ticket(self, self._ready_polls if is_poll else self._ready_writes, steps, on_done)
        call.waker = ticket
        ticket.advance()
        return ticket

    def in_turn(self, steps: Steps[Result], call: Call, rank: int | None) -> Steps[Result]:
        """Run `steps` in the loop, within the call's deadline. With a `rank`, wait for admission."""
        ticket = call.waker
        assert isinstance(ticket, Ticket), "the call was not started by the intake loop"
        seconds = call.timeout_seconds
        assert seconds is not None, "the interceptor sets a timeout"
        try:
            if rank is None or self._admission.enter(ticket, rank):
                ticket.set_timeout(seconds)
                ticket.set_result(None)
                yield None
            else:
                yield from self._wait_for_admission(ticket, rank, seconds)
            return (yield from steps)
        finally:
            if rank is not None:
                self._admission.leave(ticket, rank)

    def _wait_for_admission(self, ticket: Ticket, rank: int, seconds: float) -> Steps[None]:
        if rank == ESSENTIAL:
            ticket.set_timeout(seconds)
            yield None
            return
        deadline = self._clock.monotonic() + seconds
        ticket.set_timeout(seconds * WAIT_SHARE)
        try:
            yield None
        except TimeoutError:
            raise self._admission.shed(rank, seconds * WAIT_SHARE) from None
        ticket.set_timeout(deadline - self._clock.monotonic())

    async def run(
        self,
        steps: Steps[Result],
        call: Call,
        rank: int | None = None,
        *,
        is_poll: bool = False,
        at_once: bool = False,
    ) -> Result:
        """Await a call on behalf of a task, such as that of a unary RPC.

        With `at_once`, the caller is inside the gate, and the first step does not wait for the next batch.
        """
        outcome: asyncio.Future[tuple[Result, BaseException | None]]
        outcome = asyncio.get_running_loop().create_future()

        def on_done(result: Result, error: BaseException | None) -> None:
            if not outcome.done():
                outcome.set_result((result, error))
            elif error is not None:
                drop_tracebacks(error)

        ticket = self.start(self.in_turn(steps, call, rank), call, on_done, is_poll=is_poll)
        try:
            if at_once:
                ticket.advance()
            result, error = await outcome
        finally:
            ticket.cancel()
        if error is not None:
            raise error
        return result

    def schedule(self) -> None:
        """Run a batch soon, unless one is already due."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._clock.call_soon(self._enter_gate)

    def _enter_gate(self) -> None:
        self.gate.call(self._run_batch)

    def _run_batch(self) -> None:
        try:
            # A finished write admits a waiting one, which joins this batch.
            _advance(self._ready_writes, BATCH_WRITES_MAX)
            _advance(self._ready_polls, BATCH_POLLS_MAX)
        finally:
            self._is_scheduled = False
            if self._ready_writes or self._ready_polls:
                self.schedule()


def _advance(ready: deque[Ticket], count_max: int) -> None:
    for _ in range(count_max):
        if not ready:
            return
        work.spend(_STEP_COST)
        ready.popleft().advance()


class Ticket:
    """One call in the intake loop, and its `Waker`."""

    __slots__ = (
        "_context",
        "_error",
        "_intake",
        "_is_ready",
        "_on_done",
        "_queue",
        "_steps",
        "_task",
        "_timeout_slot",
        "_value",
    )

    def __init__(
        self, intake: Intake, queue: deque[Ticket], steps: Steps[Any], on_done: OnDone
    ) -> None:
        self._intake = intake
        self._queue = queue
        self._steps: Steps[Any] | None = steps
        self._on_done: OnDone | None = on_done
        self._context = copy_context()
        """Holds the call's log fields and span, as a task's context would."""
        self._is_ready = True
        self._value: Any = None
        self._error: BaseException | None = None
        self._task: asyncio.Task[Any] | None = None
        self._timeout_slot = 0.0

    def done(self) -> bool:
        return self._is_ready

    def set_result(self, result: Any, /) -> None:
        if not self._is_ready:
            self._is_ready = True
            self._value = result
            self._queue.append(self)
            self._intake.schedule()

    def set_exception(self, error: BaseException, /) -> None:
        """Raise `error` in the call, even if it has a result that it has not yet received."""
        if self._steps is not None and self._error is None:
            self._error = error
            self.set_result(None)
            if self._task is not None:
                self._task.cancel()

    def cancel(self) -> None:
        """End the call, if it is still open. A command that is not yet in an entry is dropped."""
        if self._steps is not None:
            self.set_exception(asyncio.CancelledError())

    def set_timeout(self, seconds: float) -> None:
        """Raise TimeoutError in the call after `seconds`, instead of at any earlier time set."""
        timeouts = self._intake.timeouts
        if self._timeout_slot:
            timeouts.discard(self._timeout_slot, self._expire)
        self._timeout_slot = timeouts.add(seconds, self._expire)

    def _expire(self) -> None:
        self.set_exception(TimeoutError())

    def advance(self) -> None:
        """Run the call's next step, if it is ready."""
        if self._is_ready and self._steps is not None:
            self._context.run(self._run_step, self._steps)

    def _run_step(self, steps: Steps[Any]) -> None:
        value, error = self._value, self._error
        self._value = self._error = self._task = None
        self._is_ready = False
        try:
            function = steps.send(value) if error is None else steps.throw(error)
        except StopIteration as stop:
            self._finish(stop.value, None)
        except (Exception, asyncio.CancelledError) as failure:  # noqa: BLE001 - passed to `on_done`
            self._finish(None, failure)
        else:
            if function is not None and not self._is_ready:
                self._task = self._intake.gate.spawn(function)
                self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if task is not self._task:
            return
        if error is None:
            self.set_result(task.result())
        else:
            self.set_exception(error)

    def _finish(self, result: Any, error: BaseException | None) -> None:
        on_done = self._on_done
        assert on_done is not None, "a call finishes once"
        self._steps = self._on_done = self._error = None
        self._is_ready = True
        self._intake.timeouts.discard(self._timeout_slot, self._expire)
        on_done(result, error)
