"""Run `Turns` on the leader, while any rate-limit waiter sleeps.

A limiter sleeps in the long poll `AwaitTurn`, and a permit in `Acquire`. A call that waits costs
two log entries, one to join the queue and one for the grant. A retry that the leader answers
without an entry is not counted in metrics or reports.
"""

import asyncio
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftalloc.core.model.commands import CommandEnvelope
from raftalloc.errors import RaftallocError
from raftalloc.service.leader.turns import ABSENT_MS, CHECK_MS, TURN_EVENTS, Sleeper, Turns
from raftalloc.service.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.core.model.throttling.throttle import DropClaims
    from raftalloc.runtime.ports import Clock, Consensus
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.leader.proposer import Proposer
    from raftalloc.service.steps import Steps, Waker


class WaitingRoom:
    """Wakes each sleeper when a token request would succeed. Use it under the engine's gate."""

    def __init__(
        self,
        *,
        engine: Engine,
        consensus: Consensus,
        proposer: Proposer,
        clock: Clock,
        cluster_clock: ClusterClock,
    ) -> None:
        self._engine = engine
        self._consensus = consensus
        self._proposer = proposer
        self._outages = cluster_clock.outages
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._turns = Turns()
        self._timeouts = TimerWheel(clock)
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._unsubscribe = engine.observe("rate_waiters", self._on_applied, *TURN_EVENTS)

    @property
    def is_open(self) -> bool:
        return self._proposer.is_active_leader

    def is_asleep(self, sleeper: Sleeper, principal: str) -> bool:
        record = self._engine.state.throttle.provider(sleeper[0]).sleepers.records.get(sleeper[1])
        return record is not None and record.principal == principal

    def keep_place(self, sleeper: Sleeper) -> None:
        """Count a retry that wrote no entry as a sign of life."""
        self._turns.expect(sleeper, self._now_ms() + ABSENT_MS)

    async def wait(self, sleeper: Sleeper, principal: str, seconds: float) -> bool:
        """Return True when a holder should request tokens, or False within `seconds` if it should wait again."""
        if not self.is_asleep(sleeper, principal):
            return True
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        with self._listen(sleeper, seconds, result):
            return await result

    def poll(self, sleeper: Sleeper, principal: str, seconds: float, waker: Waker) -> Steps[bool]:
        """Like `wait`, but for a call in the intake loop."""
        if not self.is_asleep(sleeper, principal):
            return True
        with self._listen(sleeper, seconds, waker):
            return bool((yield None))

    @contextmanager
    def _listen(self, sleeper: Sleeper, seconds: float, waker: Waker) -> Iterator[None]:
        def notify(is_turn: bool = False) -> None:
            if not waker.done():
                waker.set_result(is_turn)

        self._turns.listen(sleeper, notify, self._now_ms())
        self._schedule()
        slot = self._timeouts.add(seconds, notify)
        try:
            yield
        finally:
            self._timeouts.discard(slot, notify)
            self._turns.leave(sleeper, notify, self._now_ms())

    async def close(self) -> None:
        self._is_closed = True
        self._unsubscribe()
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def _now_ms(self) -> int:
        return max(self._engine.now_ms, self._cluster_clock.now_ms())

    def _on_applied(self, applied: AppliedEntry) -> None:
        state = self._engine.state
        is_needed = self._consensus.is_leader and state.throttle.providers
        if is_needed and self._turns.on_events(state, applied.events, self._now_ms()):
            self._schedule()

    def _schedule(self) -> None:
        self._changed.set()
        if not self._is_closed and (self._task is None or self._task.done()):
            self._task = self._engine.gate.spawn(self._run, name="rate-waiters")

    async def _run(self) -> None:
        while self._consensus.is_leader and not self._turns.is_idle:
            self._changed.clear()
            at_ms, drops = self._step()
            with suppress(RaftallocError):  # They become due again.
                for command in drops:
                    await self._proposer.submit([CommandEnvelope(command)])
            timer = self._clock.call_later(max(at_ms - self._now_ms(), 1) / 1000, self._changed.set)
            try:
                await self._changed.wait()
            finally:
                timer.cancel()
        self._turns.dismiss()

    def _step(self) -> tuple[int, list[DropClaims]]:
        now_ms = self._now_ms()
        try:
            if self._proposer.is_active_leader:
                state = self._engine.state
                wake_ms = self._turns.wake_due(state, now_ms)
                # Sleepers cannot poll during a stall. Its extension gives them time to return.
                if self._outages.is_serving:
                    return wake_ms, self._turns.collect_drops(state, now_ms)
        except Exception as error:  # noqa: BLE001 - an observer must not stop the replica
            self._engine.guard.report("rate_waiters", error)
        return now_ms + CHECK_MS, []
