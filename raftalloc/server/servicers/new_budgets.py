"""Complete the balances of new budgets, on the leader. See `core.quota.earlier_spending`."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.core.model.commands import CommandEnvelope, CountEarlierSpending, Tick
from raftalloc.errors import RaftallocError
from raftalloc.server.past_spending import list_incomplete, read_totals
from raftalloc.service.billing_zone import due_calendars
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.leader.proposer import Proposer

WAIT_SECONDS: Final = 10.0
"""The longest that the caller who sets a budget waits for its earlier spending."""
WAIT_SHARE: Final = 0.8
"""The part of its timeout that such a call may use up, so that the reply still arrives."""
READ_SECONDS: Final = 60.0
RETRY_SECONDS: Final = 1.0
LEADER_POLL_SECONDS: Final = 0.1
BUDGETS_PER_COMMAND: Final = 200

logger = get_logger(__name__)


class NewBudgets:
    """Counts the earlier spending of every budget that awaits it. Use it under the engine's gate."""

    def __init__(
        self,
        *,
        engine: Engine,
        proposer: Proposer,
        rollups: RollupReads,
        clock: Clock,
        cluster_clock: ClusterClock,
    ) -> None:
        self._engine = engine
        self._proposer = proposer
        self._rollups = rollups
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._task: asyncio.Task[None] | None = None
        self._unsubscribe = engine.observe("new_budgets", self._on_applied)
        self._start()

    async def wait_for_count(self, since_ms: int, call: Call) -> None:
        """Wait briefly until the budgets that were set since a time have their earlier spending."""
        is_awaited = any(each.at_ms >= since_ms for each in list_incomplete(self._engine.state))
        if is_awaited and self._task:
            seconds = min(WAIT_SECONDS, WAIT_SHARE * (call.timeout_seconds or READ_SECONDS))
            elapsed = self._clock.monotonic() - call.started_at if call.started_at else 0
            await asyncio.wait([self._task], timeout=max(0, seconds - elapsed))

    async def close(self) -> None:
        self._unsubscribe()
        if self._task:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _on_applied(self, _entry: AppliedEntry) -> None:
        self._start()

    def _start(self) -> None:
        is_running = self._task is not None and not self._task.done()
        if self._engine.state.budgets.opening_rows and not is_running:
            self._task = self._engine.gate.spawn(self._run, name="new budgets")

    async def _run(self) -> None:
        while self._engine.state.budgets.opening_rows:
            if not self._proposer.is_active_leader:
                await self._clock.sleep(LEADER_POLL_SECONDS)
                continue
            try:
                await self._count_oldest()
            except (RaftallocError, TimeoutError) as error:
                logger.warning("a new budget still lacks its earlier spending", why=str(error))
                await self._clock.sleep(RETRY_SECONDS)

    async def _end_millisecond(self, at_ms: int) -> None:
        """Commit a later entry, so that the rollups have every call that `Opening.calls` will have."""
        if self._cluster_clock.now_ms() <= at_ms:
            await self._clock.sleep(0.001)
        else:
            await self._proposer.submit([CommandEnvelope(Tick())])

    async def _count_oldest(self) -> None:
        """Count the budgets that one command has set."""
        state = self._engine.state
        incomplete = list_incomplete(state)
        at_ms, within = incomplete[0].at_ms, incomplete[0].within
        if state.now_ms <= at_ms:
            await self._end_millisecond(at_ms)
            return
        # A file can set the zone together with a budget, whose period then starts in that zone.
        if calendars := due_calendars(state, self._cluster_clock.now_ms()):
            await self._proposer.submit([CommandEnvelope(each) for each in calendars])
            return
        budgets = [each for each in incomplete if (each.at_ms, each.within) == (at_ms, within)]
        scope = Scope(within).with_lineage(state) if within else CLUSTER_WIDE
        run_task = partial(self._rollups.run_in_scope, scope, READ_SECONDS)
        totals = await read_totals(state, budgets, at_ms, run_task)
        for first in range(0, len(budgets), BUDGETS_PER_COMMAND):
            batch = budgets[first : first + BUDGETS_PER_COMMAND]
            spending = tuple(part for each in batch for part in each.to_spending(totals[each]))
            await self._proposer.submit([CommandEnvelope(CountEarlierSpending(spending))])
