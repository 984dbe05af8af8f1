"""Warn that a new budget starts empty, or that a removed one was all that admitted a team's calls."""

from __future__ import annotations

import contextlib
import shlex
from typing import TYPE_CHECKING

from raftalloc.api.v1 import analytics_pb2, quotas_pb2, throttle_pb2
from raftalloc.cli import output
from raftalloc.client.model.budgets import Budget, format_budget
from raftalloc.core.model.accounting.billing import TOKEN_DIMENSIONS
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.calendars import format_utc, next_period_start
from raftalloc.core.model.rejections import UNKNOWN_RATE_LIMIT
from raftalloc.core.model.throttling.throttle import suggest_shared_limit
from raftalloc.errors import RaftallocError, Rejected
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client


def warn_about_budgets(
    connection: Connection,
    quota: str,
    before: quotas_pb2.QuotaUsage | None,
    after: quotas_pb2.Allowance,
) -> None:
    """Print the warnings for a change that has been made. A failed lookup does not fail the command."""
    earlier = quotas_pb2.Allowance() if before is None else before.allowance
    kept = set(map(_key, earlier.budgets))
    added = [
        each
        for each in after.budgets
        if periods.is_billed_kind(each.kind) and _key(each) not in kept
    ]
    removed = _call_kinds(earlier) - _call_kinds(after)

    async def warn(client: Client) -> None:
        for budget in added:
            with contextlib.suppress(RaftallocError):
                await _warn_about_earlier_spending(client, quota, budget, after)
        with contextlib.suppress(RaftallocError):
            for provider in await _covered_providers(client, quota, removed):
                await _warn_if_refused(client, quota, provider)

    if added or removed:
        connection.call(warn)


@contextlib.contextmanager
def warning_about_budgets(connection: Connection) -> Iterator[None]:
    """Print those warnings for every existing quota that the block changes."""
    before = _read_quotas(connection)
    yield
    for name, after in _read_quotas(connection).items():
        if name in before:
            warn_about_budgets(connection, name, before[name], after.allowance)


def _read_quotas(connection: Connection) -> dict[str, quotas_pb2.QuotaUsage]:
    request = quotas_pb2.ListQuotasRequest(with_implicit=True)
    try:
        listed = connection.call(lambda client: client.quotas.list_quotas(request))
    except RaftallocError:
        return {}
    return {each.agent_type: each for each in listed.quotas}


def _key(budget: Budget) -> tuple[str, int, int]:
    return budget.kind, budget.period, budget.length_ms


def _call_kinds(allowance: quotas_pb2.Allowance) -> set[str]:
    """Return the kinds of the budgets that API calls spend."""
    kinds = {each.kind for each in (*allowance.budgets, *allowance.workflow_budgets)}
    return {kind for kind in kinds if periods.is_billed_kind(kind) or periods.rate_period_ms(kind)}


async def _warn_about_earlier_spending(
    client: Client, quota: str, budget: Budget, allowance: quotas_pb2.Allowance
) -> None:
    kind = budget.kind
    request = analytics_pb2.CostRequest(quota=quota, from_ms=_period_start_ms(budget))
    report = await client.analytics.cost(request)
    if (spent := _spent_unit_s(kind, report)) <= 0:
        return
    amount = periods.format_unit_seconds(kind, spent)
    words = ("raftalloc", "quota", "adjust", quota, f"{kind}={amount}")
    remedy = f"to count it, run `{shlex.join(words)} --reason 'spent before the budget'`"
    if sum(each.kind == kind for each in allowance.budgets) > 1:
        remedy += f", which also adds it to the quota's other {kind} budgets"
    output.print_line(
        f"warning: the budget {kind}={format_budget(budget)} starts from zero, but {quota} has "
        f"spent {amount} since {format_utc(report.period.from_ms)}; {remedy}",
        error=True,
    )


def _period_start_ms(budget: Budget) -> int:
    now_ms = SystemClock().wall_ms()
    longest_ms = periods.max_period_ms(budget.period, budget.length_ms)
    if budget.period == Budget.PERIOD_ROLLING:
        return now_ms - longest_ms
    in_previous_ms = next_period_start(budget.period, now_ms) - longest_ms - 1
    return next_period_start(budget.period, in_previous_ms)


def _spent_unit_s(kind: str, report: analytics_pb2.CostResponse) -> int:
    unit_size, _ = periods.budget_unit(kind)
    if kind == periods.COST:
        return round(report.total * unit_size)
    _, _, provider = kind.partition(".")
    return unit_size * sum(
        each.count
        for each in report.api_usage
        if each.dimension in TOKEN_DIMENSIONS and provider in ("", each.provider)
    )


async def _covered_providers(client: Client, quota: str, kinds: set[str]) -> list[str]:
    """Return the providers without any limit, for which budgets of these kinds admitted a quota."""
    if not kinds:
        return []
    providers = {kind.partition(".")[2] for kind in kinds}
    if any(periods.is_billed_kind(kind) and "." not in kind for kind in kinds):
        prices = (await client.analytics.get_prices()).prices
        providers.update(each.provider for each in prices.token_rates)
        with contextlib.suppress(RaftallocError):  # A budget of tokens needs no prices.
            report = await client.analytics.cost(analytics_pb2.CostRequest(quota=quota))
            providers.update(each.provider for each in report.api_usage)
    limits = [each.limit for each in (await client.throttle.list_limits()).limits]
    limited = {each.name for each in limits if each.rates or each.concurrency}
    return sorted(providers - limited - {""})


async def _warn_if_refused(client: Client, quota: str, provider: str) -> None:
    caller = throttle_pb2.ThrottleCaller(name=provider, agent_type=quota)
    try:
        await client.throttle.explain_throttle(throttle_pb2.ExplainThrottleRequest(caller=caller))
    except Rejected as error:
        if error.code == UNKNOWN_RATE_LIMIT:
            problem = f"{provider} now refuses {quota}, because no limit or budget covers it"
            output.print_line(f"warning: {problem}; {suggest_shared_limit(provider)}", error=True)
