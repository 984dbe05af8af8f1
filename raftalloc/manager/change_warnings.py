"""Warn that a change shuts teams out. The CLI shares these warnings.

The change has been made by then, so a failed or slow lookup only omits its warning.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from raftalloc.api.v1 import analytics_pb2, quotas_pb2, throttle_pb2
from raftalloc.client.client import call_timeout
from raftalloc.client.model.balance_warnings import check_balances
from raftalloc.client.model.rate_limits import covers_everyone
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.rejections import UNKNOWN_RATE_LIMIT
from raftalloc.core.model.throttling.throttle import (
    describe_lost_shared_limit,
    suggest_shared_limit,
)
from raftalloc.errors import RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from raftalloc.client.client import Client

    Quotas = Mapping[str, quotas_pb2.QuotaUsage]


async def check_deleted_limit(
    client: Client, request: throttle_pb2.DeleteLimitRequest
) -> list[str]:
    """Return a warning if a deleted limit was all that admitted its callers."""
    name, quota, agent_id = request.name, request.quota, request.agent_id
    try:
        if not covers_everyone(throttle_pb2.RateLimit(quota=quota, agent_id=agent_id)):
            return await _check_admission(client, name, quota, agent_id)
        is_covered = any(map(covers_everyone, await read_limits(client, name)))
    except RaftallocError:
        return []
    return [] if is_covered else [describe_lost_shared_limit(name)]


async def read_limits(client: Client, name: str = "") -> list[throttle_pb2.RateLimit]:
    """Return the visible limits that admit callers, of one provider or all."""
    listed = await client.throttle.list_limits(throttle_pb2.ListLimitsRequest(name=name))
    return [each.limit for each in listed.limits if each.limit.rates or each.limit.concurrency]


async def read_quotas(client: Client) -> Quotas:
    """Return all quotas, for `check_budgets`."""
    try:
        listed = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    except RaftallocError:
        return {}
    return {each.agent_type: each for each in listed.quotas}


async def check_budgets(client: Client, before: Quotas, after: Quotas) -> list[str]:
    """Return warnings about the budgets that a change has set or removed."""
    warnings = [
        each for name in sorted(after) for each in check_balances(before.get(name), after[name])
    ]
    # A report may take minutes. Here, all of them share the time of one ordinary call.
    deadline = asyncio.get_running_loop().time() + call_timeout(client)
    for quota in sorted(before.keys() & after.keys()):
        removed = _call_kinds(before[quota].allowance) - _call_kinds(after[quota].allowance)
        with contextlib.suppress(RaftallocError):
            for provider in await _covered_providers(client, quota, removed, deadline):
                warnings += await _check_admission(client, provider, quota)
    return warnings


@contextlib.asynccontextmanager
async def _try_until(deadline: float) -> AsyncIterator[None]:
    with contextlib.suppress(RaftallocError, TimeoutError):
        async with asyncio.timeout_at(deadline):
            yield


def _call_kinds(allowance: quotas_pb2.Allowance) -> set[str]:
    """Return the kinds of the budgets that API calls spend."""
    kinds = {each.kind for each in (*allowance.budgets, *allowance.workflow_budgets)}
    return {kind for kind in kinds if periods.is_billed_kind(kind) or periods.rate_period_ms(kind)}


async def _covered_providers(
    client: Client, quota: str, kinds: set[str], deadline: float
) -> list[str]:
    """Return the providers without a shared limit, for which budgets of these kinds admitted a quota."""
    if not kinds:
        return []
    providers = {kind.partition(".")[2] for kind in kinds}
    if any(periods.is_billed_kind(kind) and "." not in kind for kind in kinds):
        prices = (await client.analytics.get_prices()).prices
        providers.update(each.provider for each in prices.token_rates)
        async with _try_until(deadline):  # A budget of tokens needs no prices.
            report = await client.analytics.cost(analytics_pb2.CostRequest(quota=quota))
            providers.update(each.provider for each in report.api_usage)
    limited = {each.name for each in await read_limits(client) if covers_everyone(each)}
    return sorted(providers - limited - {""})


async def _check_admission(
    client: Client, provider: str, quota: str, agent_id: str = ""
) -> list[str]:
    caller = throttle_pb2.ThrottleCaller(name=provider, agent_type=quota, agent_id=agent_id)
    try:
        await client.throttle.explain_throttle(throttle_pb2.ExplainThrottleRequest(caller=caller))
    except Rejected as error:
        if error.code == UNKNOWN_RATE_LIMIT:
            problem = (
                f"{provider} now refuses {quota or agent_id}, because no limit or budget covers it"
            )
            return [f"{problem}; {suggest_shared_limit(provider)}"]
    return []
