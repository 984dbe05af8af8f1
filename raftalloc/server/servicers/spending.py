"""A replica's view of spending beyond its state: projections, refusals and monthly bills.

Patterns and bills come from the rollup worker and are cached. A reader waits briefly for fresh ones,
and otherwise gets the previous ones, so neither a scrape nor `quota show` depends on the worker.
"""

import asyncio
from contextlib import suppress
from dataclasses import astuple
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from raftalloc.analytics.analysis.projection import (
    BudgetBalance,
    Pattern,
    RecentCalls,
    Spender,
    project,
    share_demand,
)
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, MINUTE_MS
from raftalloc.core import work
from raftalloc.core.access.scope import CLUSTER_WIDE
from raftalloc.core.encoding.results import count_types, filter_by_type
from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.events import Refused
from raftalloc.core.model.quotas.periods import ROLLING
from raftalloc.core.model.rejections import BUDGET_EXCEEDED, QUOTA_BUDGET_FIELDS
from raftalloc.core.query.budget_figures import budget_figures, one_off_rate
from raftalloc.core.quota.spending import request_kinds
from raftalloc.errors import RaftallocError
from raftalloc.server.convert.costs import pack_prices
from raftalloc.server.convert.quotas import set_figures
from raftalloc.service.reads.past_states import ReaderError
from raftalloc.telemetry.bill_metrics import BillSample
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence

    from raftalloc.api.v1 import quotas_pb2
    from raftalloc.core.state.quotas.accounts import Account
    from raftalloc.core.state.root import State
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.history.keeper import HistoryKeeper
    from raftalloc.service.rollups.follower import RollupFollower

FRESH_FIGURES_MS: Final = 1000
WAIT_SECONDS: Final = 3.0
SCRAPE_WAIT_SECONDS: Final = 0.5
QUERY_SECONDS: Final = 30.0
CATCH_UP_EVENTS_MAX: Final = 10_000
"""A busy replica reads the rollups as they are, instead of folding its backlog at full speed."""
REFUSALS_MAX: Final = 10_000
_STALE_SHARE: Final = 0.01
"""Recent calls are read again after a minute, or once they have spent this part of a budget."""

logger = get_logger(__name__)


def budget_balances(state: State, rows: Iterable[int], now_ms: int) -> Iterator[BudgetBalance]:
    """Yield the budgets of some quotas."""
    providers: dict[str, list[str]] = {}
    for name in work.counted(state.throttle.providers, 3):
        for kind in request_kinds(state, name):
            providers.setdefault(kind, []).append(name)
    for row in work.counted(rows, 1):
        for balance in _balances(state, row, now_ms):
            yield balance._replace(providers=providers.get(balance.kind, ()))


def _balances(state: State, row: int, now_ms: int) -> list[BudgetBalance]:
    name, *above = (state.quotas.names[each] for each in state.quotas.chain(row))
    balances = []
    for account in work.counted(state.budgets.by_row.get(row, ()), 20):
        figures = budget_figures(state, row, account, now_ms)
        balance = BudgetBalance.of(name, account, now_ms)
        balance = balance.with_figures(figures, one_off_rate(account, figures, now_ms))
        is_enforced = balance.is_enforced and row not in state.quotas.soft
        balances.append(balance._replace(above=above, is_enforced=is_enforced))
    return share_demand(balances)


def find_account(state: State, row: int, usage: quotas_pb2.BudgetUsage) -> Account | None:
    """Return the account of a listed budget, or None if the budget has changed since it was listed."""
    budget = usage.budget
    listed = (budget.kind, budget.period, budget.length_ms), budget.amount_unit_s
    accounts = state.budgets.stored(row, usage.workflow)
    return next(
        (each for each in accounts if (each.budget.key, each.budget.amount) == listed), None
    )


class SpendingMonitor:
    """Use it under the engine's gate.

    Attributes:
        bills: The API bills of this month and the last.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        follower: RollupFollower,
        history: HistoryKeeper,
        clock: ClusterClock,
    ) -> None:
        self.bills: Sequence[BillSample] = ()
        self._engine = engine
        self._follower = follower
        self._history = history
        self._clock = clock
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._patterns: dict[tuple[str, str], Pattern | None] = {}
        self._patterns_version: object = None
        self._calls: dict[tuple[str, str], RecentCalls] = {}
        self._calls_read_ms = 0
        self._left_when_read: dict[tuple[str, str, float], float] = {}
        self._refusals: dict[tuple[str, str, int], int] = {}
        self._bill_changes = 0
        self._bills_version: object = None
        self._prices: tuple[PricesSet | None, bytes] = None, b""
        engine.observe_later(engine.guard.wrap("metrics", self._on_applied))

    async def refresh_for_scrape(self) -> None:
        """Update the projections and the bills. A slow read delays only the scrape that started it."""
        earlier = set(self._tasks.values())
        self._start_bills()
        self._start_projections(self._engine.state.budgets.by_row)
        await self._wait(set(self._tasks.values()) - earlier, SCRAPE_WAIT_SECONDS)

    async def refresh_projections(self, rows: Iterable[int], seconds: float) -> None:
        """Update the projections if those of some quotas are stale."""
        if self._start_projections(rows):
            await self._wait([self._tasks["projections"]], min(seconds, WAIT_SECONDS))

    def exhaustion_ms(self, quota: str, account: Account, now_ms: int) -> int:
        """Return when a budget is expected to run out, or 0 if it lasts."""
        work.spend(150)
        state = self._engine.state
        row, *above = state.quotas.chain(state.quotas.row(quota))
        beside = self._list_spenders(row, now_ms)
        own = beside[
            [each.budget.key for each in state.budgets.by_row[row]].index(account.budget.key)
        ]
        higher = (each for row in above for each in self._list_spenders(row, now_ms))
        others = work.counted(chain(beside, higher), 500)
        return project(*own, now_ms, others, with_heavy=False).exhausted_ms

    def _list_spenders(self, row: int, now_ms: int) -> list[Spender]:
        return [
            Spender(each, self._patterns.get(key), self._calls.get(key, RecentCalls()))
            for each in _balances(self._engine.state, row, now_ms)
            for key in [(each.quota, each.kind)]
        ]

    def refused_ms(self, quota: str, account: Account, now_ms: int) -> int:
        """Return when a budget last refused work, or 0 if it has been renewed or changed since."""
        budget = account.budget
        at_ms = self._refusals.get((quota, budget.kind, budget.amount), 0)
        if budget.period == ROLLING:
            return at_ms if now_ms - at_ms < budget.length_ms else 0
        return at_ms if at_ms and now_ms < account.period_end_ms(at_ms) else 0

    def annotate(self, listed: Iterable[quotas_pb2.QuotaUsage]) -> None:
        """Bring each budget of a response up to the present, and add its projection and last refusal."""
        self._engine.encode_applied()
        state = self._engine.state
        now_ms = self.now_ms
        # Workflows are many, and on a busy cluster their figures are current already.
        is_idle = now_ms - state.now_ms > FRESH_FIGURES_MS
        for quota in listed:
            name = quota.agent_type
            row = state.quotas.row(name)
            for usage in (*quota.budgets, *(quota.workflow_budgets if is_idle else ())):
                if not (account := find_account(state, row, usage)):
                    continue
                set_figures(usage, budget_figures(state, row, account, now_ms, usage.workflow))
                if not usage.workflow:
                    usage.spent_at_ms = self.exhaustion_ms(name, account, now_ms)
                    usage.refused_ms = self.refused_ms(name, account, now_ms)

    def serialized_prices(self) -> bytes:
        prices = self._engine.state.prices
        if prices is not self._prices[0]:
            self._prices = prices, pack_prices(prices)
        return self._prices[1]

    @property
    def now_ms(self) -> int:
        return max(self._engine.state.now_ms, self._clock.now_ms())

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await self._wait(self._tasks.values(), None)

    def _on_applied(self, entry: AppliedEntry) -> None:
        counts = count_types(entry.events)
        self._bill_changes += CallsBilled in counts
        for event in filter_by_type(entry.events, Refused) if Refused in counts else ():
            assert isinstance(event, Refused)
            if event.code == BUDGET_EXCEEDED and event.field in QUOTA_BUDGET_FIELDS:
                self._record_refusal(event, entry.at_ms)

    def _record_refusal(self, event: Refused, at_ms: int) -> None:
        for name, amount in event.numbers:
            if name.startswith("budget_time."):
                key = event.subject, name.partition(".")[2], amount
                self._refusals.pop(key, None)  # The oldest refusal stays first.
                self._refusals[key] = at_ms
        if len(self._refusals) > REFUSALS_MAX:
            del self._refusals[next(iter(self._refusals))]

    def _start_projections(self, rows: Iterable[int]) -> bool:
        """Start a refresh if one is needed, and return whether it is."""
        state = self._engine.state
        now_ms = self.now_ms
        # A short-lived embedded replica has no pattern, so it is spared the worker.
        is_old = 0 < self._history.extent.from_ms <= now_ms - DAY_MS
        if not (state.budgets.by_row and (is_old or self._follower.worker.is_running)):
            return False
        if not any(self._is_stale(each, now_ms) for each in budget_balances(state, rows, now_ms)):
            return False
        budgets = list(budget_balances(state, state.budgets.by_row, now_ms))
        prices = self.serialized_prices()
        self._start("projections", lambda: self._read_projections(budgets, prices, now_ms))
        return True

    def _is_stale(self, budget: BudgetBalance, now_ms: int) -> bool:
        left = self._left_when_read.get((budget.quota, budget.kind, budget.total))
        if left is None or now_ms // MINUTE_MS != self._calls_read_ms // MINUTE_MS:
            return True
        return abs(budget.left - left) > _STALE_SHARE * budget.total

    async def _read_projections(
        self, budgets: Sequence[BudgetBalance], prices: bytes, now_ms: int
    ) -> None:
        keys = [(each.quota, each.kind) for each in budgets]
        version = now_ms // HOUR_MS, keys, prices
        self._calls_read_ms = now_ms
        self._left_when_read = {(each.quota, each.kind, each.total): each.left for each in budgets}
        if version != self._patterns_version:
            self._patterns_version = version  # A failed fit is not retried within the hour.
            patterns = await self._run("patterns", now_ms, budgets, prices)
            self._patterns = dict(zip(keys, (p and Pattern(*p) for p in patterns), strict=True))
        calls = await self._run("recent_calls", now_ms, budgets, prices)
        self._calls = dict(zip(keys, map(RecentCalls._make, calls), strict=True))

    def _start_bills(self) -> None:
        self._engine.encode_applied()
        if not (self._bill_changes or self._follower.worker.is_running):
            return
        now_ms = self.now_ms
        prices = self.serialized_prices()
        version = self._bill_changes, prices, now_ms // HOUR_MS
        index = self._engine.index

        async def read() -> None:
            self.bills = [BillSample(*each) for each in await self._run("bills", now_ms, prices)]
            if self._follower.worker.position.folded_index >= index:
                self._bills_version = version

        if version != self._bills_version:
            self._start("bills", read)

    async def _run(self, task: str, now_ms: int, *arguments: object) -> Any:
        if self._follower.lag_events <= CATCH_UP_EVENTS_MAX:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_SECONDS):
                    await self._follower.reach(self._engine.index)
        scope = astuple(CLUSTER_WIDE)
        return await self._follower.worker.call(
            "run", task, now_ms, scope, QUERY_SECONDS, arguments
        )

    def _start(self, name: str, read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def guarded() -> None:
            try:
                await read()
            except (RaftallocError, ReaderError) as error:
                logger.warning("spending could not be read", part=name, why=str(error))

        if name not in self._tasks or self._tasks[name].done():
            self._tasks[name] = asyncio.create_task(guarded(), name=name)

    @staticmethod
    async def _wait(tasks: Iterable[asyncio.Task[None]], seconds: float | None) -> None:
        if running := [each for each in tasks if not each.done()]:
            await asyncio.wait(running, timeout=seconds)
