"""Find what a quota spent in a budget's current period before the budget existed."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftalloc.api.v1.analytics_pb2 import CostRequest
from raftalloc.api.v1.rollups_pb2 import RollupsRequest
from raftalloc.client.model.budgets import Budget
from raftalloc.core.model.accounting.billing import TOKEN_DIMENSIONS
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.calendars import next_period_start
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc.client.client import Client


class Spending(NamedTuple):
    """An amount in a budget's unit-seconds, and the start of the period that the report covers."""

    unit_s: int
    since_ms: int


async def read_spending(client: Client, quota: str, budget: Budget) -> Spending:
    """Read the period's use from the reports. Raises `RaftallocError`."""
    kind = budget.kind
    from_ms = _period_start_ms(budget)
    if periods.is_billed_kind(kind):
        return await _read_billed(client, quota, kind, from_ms)
    allocated = await _read_allocated(client, quota, kind, from_ms)
    if periods.rate_period_ms(kind) and "." in kind:
        # The reports do not say which calls an allocation paid for, so a sum could count them twice.
        return max(allocated, await _read_billed(client, quota, kind, from_ms))
    return allocated


def _period_start_ms(budget: Budget) -> int:
    now_ms = SystemClock().wall_ms()
    longest_ms = periods.max_period_ms(budget.period, budget.length_ms)
    if budget.period == Budget.PERIOD_ROLLING:
        return now_ms - longest_ms
    in_previous_ms = next_period_start(budget.period, now_ms) - longest_ms - 1
    return next_period_start(budget.period, in_previous_ms)


async def _read_billed(client: Client, quota: str, kind: str, from_ms: int) -> Spending:
    report = await client.analytics.cost(CostRequest(quota=quota, from_ms=from_ms))
    unit_size, _ = periods.budget_unit(kind)
    if kind == periods.COST:
        return Spending(round(report.total * unit_size), report.period.from_ms)
    _, _, provider = kind.partition(".")
    dimensions = TOKEN_DIMENSIONS if periods.is_billed_kind(kind) else (REQUESTS,)
    count = sum(
        each.count
        for each in report.api_usage
        if each.dimension in dimensions and provider in ("", each.provider)
    )
    return Spending(count * unit_size, report.period.from_ms)


async def _read_allocated(client: Client, quota: str, kind: str, from_ms: int) -> Spending:
    request = RollupsRequest(measures=["allocated"], from_ms=from_ms, under=quota)
    request.filters.add(dimension="kind", values=[kind])
    report = await client.usage.rollups(request)
    unit_ms = sum(int(row.values[0]) for row in report.rows)
    return Spending(unit_ms // 1000, report.from_ms)
