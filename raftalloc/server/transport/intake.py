"""Run the frequent calls of all connections in batches.

The intake loop takes every call that is ready, whether it has just arrived, its entry has been applied or
its subject has changed, and advances them all in one step of the gate. The proposer cannot run in between,
so the commands of one batch share a log entry. Nothing waits for company: batches grow only with load.
Calls that skip admission go first, and CRITICAL ones keep the batches small while they are open.

A call is a generator (see `service.steps`), and has no task or timer of its own. This module schedules
calls, and knows nothing of messages, the state or Raft.
"""

import asyncio
from collections import deque
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.ranks import CRITICAL, ESSENTIAL
from raftalloc.core import work
from raftalloc.errors import Overloaded
from raftalloc.runtime.memory import drop_tracebacks
from raftalloc.service.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock
    from raftalloc.server.rpc import Call
    from raftalloc.server.transport.admission import Admission
    from raftalloc.service.fsm.gate import Gate
    from raftalloc.service.steps import Steps, Waker

    OnDone = Callable[[Any, BaseException | None], None]


BATCH_WRITES_MAX: Final = 1_024
HURRIED_BATCH_MAX: Final = 16
"""The other calls in a batch while a CRITICAL one is open, since each stage of its entry waits for a batch."""
BATCH_POLLS_MAX: Final = 128
"""Long polls come last in a batch, so that a mass wake-up delays an entry by only this many."""
NEW_POLLS_MAX: Final = 16_384
"""Bounds the long polls that await their first step, in which the other limits apply."""
_STEP_COST: Final = 150
"""Includes reading and writing the call's messages, which happens while the gate pauses."""


class Intake:
    """The intake loop of one replica."""

    def __init__(self, *, gate: Gate, clock: Clock, admission: Admission) -> None:
        """`clock` measures the calls' deadlines."""
        self.gate = gate
        self.timeouts = TimerWheel(clock)
        self._clock = clock
        self._admission = admission
        self._open_critical: set[Waker] = set()
        self._ready_urgent: deque[Ticket] = deque()
        self._ready_writes: deque[Ticket] = deque()
        self._ready_polls: deque[Ticket] = deque()
        self._new_polls: deque[Ticket] = deque()
        self._arrivals = 0
        self._is_scheduled = False
        self._is_in_batch = False

    def start(self, steps: Steps[Any], call: Call, on_done: OnDone, *, is_poll: bool) -> Ticket:
        """Run a call up to `in_turn` or `enter_loop`, which must precede any use of the state.

        `on_done` gets the result and None, or None and the exception. It may be called at once.
        """
        self._arrivals += 1
        queue = self._new_polls if is_poll else self._ready_writes
        ticket = Ticket(self, queue, self._arrivals, steps, on_done)
        call.waker = ticket
        ticket.advance()
        return ticket

    def in_turn[Result](self, steps: Steps[Result], call: Call, rank: int | None) -> Steps[Result]:
        """Run `steps` in the loop, within the call's deadline. A `rank` other than CRITICAL waits for admission."""
        ticket = call.waker
        assert isinstance(ticket, Ticket), "the call was not started by the intake loop"
        seconds = call.timeout_seconds
        assert seconds is not None, "the interceptor sets a timeout"
        is_critical = rank == CRITICAL
        lane = None if is_critical else rank
        if lane is None and ticket.queue is self._ready_writes:
            ticket.queue = self._ready_urgent
        is_poll = ticket.queue is self._new_polls
        if is_poll and len(self._new_polls) >= NEW_POLLS_MAX:
            raise Overloaded("too many long polls are starting; try again in 1 s", retry_after=1.0)
        if is_critical:
            self._open_critical.add(ticket)
        try:
            if lane is None or self._admission.enter(ticket, lane, call.sender):
                ticket.set_timeout(seconds)
                ticket.set_result(None)
                yield None
            else:
                yield from self._wait_for_admission(ticket, lane, seconds)
            if is_poll:
                ticket.queue = self._ready_polls
            return (yield from steps)
        finally:
            self._open_critical.discard(ticket)
            if lane is not None:
                self._admission.leave(ticket, lane)

    def step_aside(self, call: Call) -> None:
        """Free the admission of a call that only waits, and stop keeping batches small for it."""
        self._admission.finish(call.waker)
        self._open_critical.discard(call.waker)

    def enter_loop(self, call: Call) -> Steps[None]:
        """Continue a call in a batch, without admission or a new deadline."""
        if not self._is_in_batch or self.gate.is_paused:
            call.waker.set_result(None)
            yield None

    def _wait_for_admission(self, ticket: Ticket, rank: int, seconds: float) -> Steps[None]:
        if rank == ESSENTIAL:  # It is never shed.
            ticket.set_timeout(seconds)
            yield None
            return
        wait_seconds = self._admission.wait_limit(seconds)
        ticket.set_timeout(wait_seconds)
        try:
            yield None
        except TimeoutError:
            raise self._admission.shed(ticket, rank, wait_seconds) from None
        ticket.extra_seconds = seconds - wait_seconds

    async def run[Result](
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
        self._is_in_batch = True
        try:
            urgent, writes = self._advance_urgent()
            # A flood of CRITICAL calls must not hold up the releases and notices that it causes.
            hurried_max = max(HURRIED_BATCH_MAX, urgent)
            # A finished write admits a waiting one, which joins this batch.
            self._advance(self._ready_writes, BATCH_WRITES_MAX - writes, hurried_max - writes)
            if self._ready_polls or self._new_polls:
                self._advance(self._ready_polls, BATCH_POLLS_MAX, min(hurried_max, BATCH_POLLS_MAX))
                self._advance(self._new_polls, BATCH_POLLS_MAX, HURRIED_BATCH_MAX)
        finally:
            self._is_scheduled = self._is_in_batch = False
            if self._ready_urgent or self._ready_writes or self._ready_polls or self._new_polls:
                self.schedule()

    def _advance_urgent(self) -> tuple[int, int]:
        """Run the urgent calls, and return their number and that of the writes among them.

        A few earlier writes keep their places, so that a request follows the release that makes room for it.
        """
        urgent, writes = self._ready_urgent, self._ready_writes
        urgent_count = write_count = 0
        while urgent and urgent_count < BATCH_WRITES_MAX:
            work.spend(_STEP_COST)
            if writes and write_count < HURRIED_BATCH_MAX and writes[0].arrival < urgent[0].arrival:
                writes.popleft().advance()
                write_count += 1
            else:
                urgent.popleft().advance()
                urgent_count += 1
        return urgent_count, write_count

    def _advance(self, ready: deque[Ticket], count_max: int, hurried_max: int) -> None:
        """A CRITICAL call can arrive midway, because the gate pauses a long step."""
        count = 0
        while ready and count < (hurried_max if self._open_critical else count_max):
            work.spend(_STEP_COST)
            ready.popleft().advance()
            count += 1


class Ticket:
    """One call in the intake loop, and its `Waker`.

    Attributes:
        queue: Where the call waits for a batch once it is ready.
        extra_seconds: Postpones the timeout, at no cost to a call that ends before it.
    """

    __slots__ = (
        "_context",
        "_error",
        "_intake",
        "_is_ready",
        "_on_done",
        "_steps",
        "_task",
        "_timeout_slot",
        "_value",
        "arrival",
        "extra_seconds",
        "queue",
    )

    def __init__(
        self, intake: Intake, queue: deque[Ticket], arrival: int, steps: Steps[Any], on_done: OnDone
    ) -> None:
        self._intake = intake
        self.queue = queue
        self.arrival = arrival
        self.extra_seconds = 0.0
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
            self.queue.append(self)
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
        """Raise TimeoutError in the call after `seconds`, and not at any time set before."""
        if self._timeout_slot:
            self._intake.timeouts.discard(self._timeout_slot, self._expire)
        self.extra_seconds = 0.0
        self._timeout_slot = self._intake.timeouts.add(seconds, self._expire)

    def _expire(self) -> None:
        if self.extra_seconds:
            self.set_timeout(self.extra_seconds)
        else:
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
