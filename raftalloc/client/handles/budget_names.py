"""Warn of a budget whose limit name, such as `opnai` in `tokens.opnai`, is probably misspelt.

The CLI, the UI and the set-up file share this warning. It is no error, because a budget needs no rate limit.
"""

import difflib
from typing import TYPE_CHECKING

from raftalloc.core.model.quotas.periods import is_token_kind, rate_period_ms
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import quotas_pb2
    from raftalloc.client.client import Client


async def check_budget_names(client: Client, quotas: Iterable[quotas_pb2.QuotaNode]) -> list[str]:
    """Return a warning for each budget of a limit that the caller sees nowhere else."""
    named = {
        (quota.name, budget.kind): name
        for quota in quotas
        for budget in (*quota.allowance.budgets, *quota.allowance.workflow_budgets)
        if (name := _limit_name(budget.kind))
    }
    if not named:
        return []
    try:
        known = await _read_limit_names(client)
    except RaftallocError:
        return []  # Advice must not make a completed change look as if it had failed.
    return [
        f"quota {quota}: the budget {kind} counts only calls under the name {name}, which no rate "
        f"limit, price or provider has; {_suggest(kind, name, known)}"
        for (quota, kind), name in named.items()
        if name not in known
    ]


def _limit_name(kind: str) -> str:
    """Return the one limit whose calls a kind counts, or an empty string."""
    name = kind.partition(".")[2]
    counts_calls = is_token_kind(kind) or rate_period_ms(kind)
    return name if counts_calls and name != "*" else ""


async def _read_limit_names(client: Client) -> set[str]:
    limits = (await client.throttle.list_limits()).limits
    prices = (await client.analytics.get_prices()).prices
    kinds = (await client.usage.utilization()).kinds
    names = {each.limit.name for each in limits}
    names.update(each.provider for each in prices.token_rates)
    names.update(_limit_name(each.kind) for each in kinds)
    return names - {""}


def _suggest(kind: str, name: str, known: set[str]) -> str:
    if matches := difflib.get_close_matches(name, sorted(known), n=1):
        return f"did you mean {kind.removesuffix(name)}{matches[0]}?"
    return "check it with `raftalloc limit list`"
