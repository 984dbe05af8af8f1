"""Report the running work that overtook a request, by the rule that let it go first."""

from typing import Final

import numpy as np

from raftalloc.core.model.events import Queued
from raftalloc.core.model.records import Blocker
from raftalloc.core.query.holders import offering_providers
from raftalloc.core.quota import checks
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.order.overtaking import overtakers
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.quotas.tenancy import agent_of
from raftalloc.core.state.root import State

OVERTAKEN: Final = "OVERTAKEN"
"""The blocker code. `requested` is the number of allocations."""
_REASONS: Final = {
    "overdue": "whose wait was overdue",
    "priority": "of a higher priority",
    "share": "of other agent types, by fair share or else by backfill",
    "backfill": "that fitted while this request did not (backfill)",
}


def overtaking_blockers(
    state: State, pending: PendingRequest, until_ms: int = 0
) -> tuple[Blocker, ...]:
    """Count a request's overtakers by rule. With `until_ms`, only those granted before that time."""
    queue = state.queue
    queued = pending.queued
    columns = state.allocations.table.columns
    rows = overtakers(state, pending)
    if full := _full_providers(state, queued):
        # The allocations on other providers did not delay it.
        is_held = np.isin(columns["suppliers"][rows], full) & (columns["amounts"][rows] > 0)
        rows = rows[is_held.any(axis=1)]
    elif _exceeds_only_agent_limits(state, queued):
        rows = agent_of(state, queued).select(state, rows)
    if until_ms:
        rows = rows[columns["granted_ms"][rows] < until_ms]
    request_ids = columns["request_id"][rows]
    is_later = request_ids > queued.request_id
    lead = (columns["priority"][rows] - queued.priority) * queue.uses_priorities()
    is_other_type = columns["agent_type"][rows] != state.strings.find(queued.agent_type)
    overdue_ids = list(queue.overdue_use.runs)
    # The first rule that applies counts. An earlier request of no lower priority overtook nothing.
    by_rule = {
        "overdue": np.isin(columns["id"][rows], overdue_ids) | np.isin(request_ids, overdue_ids),
        "priority": lead > 0,
        "share": (lead == 0) & is_other_type & queue.uses_shares(),
        "backfill": np.ones(len(rows), np.bool_),
    }
    uncounted = is_later | (lead < 0)
    blockers = []
    for rule, applies in by_rule.items():
        if count := int(np.count_nonzero(applies & uncounted)):
            noun = "allocation" if count == 1 else "allocations"
            message = f"overtaken by {count:,} running {noun} {_REASONS[rule]}"
            blockers.append(Blocker(OVERTAKEN, "", "", count, 0, rule=rule, message=message))
        uncounted &= ~applies
    return tuple(blockers)


def _full_providers(state: State, queued: Queued) -> list[int]:
    """Return the rows of the providers that block a request."""
    demand = feasibility.compile_request(state, queued)
    if isinstance(demand, str):
        return []
    full: list[int] = []
    for column, amount in demand.provider_parts:
        providers = offering_providers(state, demand, column)
        if (state.fleet.matrix.free[providers, column] < amount).all():
            full += providers.tolist()
    return full


def _exceeds_only_agent_limits(state: State, queued: Queued) -> bool:
    """Return whether per-agent limits, and no other quota rule, block every option of a request."""
    for option, demand in feasibility.known_options(state, queued):
        members = feasibility.required_members(state, option)
        end_ms = feasibility.end_time_ms(state, option)
        charge = feasibility.build_charge(state, option, demand, members, end_ms)
        rules = [each.rule for each in checks.find_shortfalls(state, charge)]
        if not (rules and all(rule in checks.AGENT_RULES for rule in rules)):
            return False
    return True
