"""The parts of planned starts that the kernel does not model: quota, and exemptions from holds."""

from __future__ import annotations

import numpy as np

from raftalloc.core.fastpath.commit import Run
from raftalloc.core.model.commands import LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.model.rules import RULES_2
from raftalloc.core.quota.checks import Charge
from raftalloc.core.scheduler.planned_quota import QuotaForecast, bounded_quotas, planned_charge
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.planned_starts import PlannedStart
from raftalloc.core.state.root import State


def _widest_bound(state: State, plan: PlannedStart) -> list[int]:
    """Return the quota row, if any, outside of which nothing competes for a plan's quota."""
    if state.rules_version < RULES_2:
        return []
    return bounded_quotas(state, state.queue.requests[plan.event.request_id].queued.agent_type)[-1:]


def awaited_quotas(state: State) -> list[int]:
    """Return the quotas in which a release may extend a hold from quota to capacity."""
    plans = state.planned_starts.by_id.values()
    return [row for plan in plans if not plan.amounts for row in _widest_bound(state, plan)]


def pending_may_need_planned_quota(state: State) -> bool:
    """Return whether a change in shares could admit a request that planned quota blocks."""
    buckets, quotas, plans = state.queue.buckets, state.quotas, state.planned_starts.by_id
    rows = [row for plan in plans.values() for row in _widest_bound(state, plan)]
    return bool(rows) and any(
        row in rows
        for number in np.unique(buckets.agent_type[buckets.unknown()]).tolist()
        for row in quotas.chain(quotas.charged_row(buckets.agent_type_name(number)))
    )


def contested_quotas(state: State, run: Run) -> list[int]:
    """Return the quotas under which a grant of this run might leave a plan short of headroom."""
    plans = [plan for plan in state.planned_starts.by_id.values() if _widest_bound(state, plan)]
    if not plans:
        return []
    charges, bounds = [planned_charge(state, plan) for plan in plans], _largest_grants(run)
    rows = []
    for plan, charge in zip(plans, charges, strict=True):
        others = [other for other in charges if other is not charge]
        # In the worst case, every grant goes to the plan's own agent.
        others += [
            Charge(state.quotas.names[quota], charge.agent_id, parts, count, 0)
            for quota, parts, count in bounds
        ]
        shortfalls = QuotaForecast(state, plan.event.start_ms).shortfalls(charge, others)
        rows += [shortfall.row for shortfall in shortfalls]
    return rows


def _largest_grants(run: Run) -> list[tuple[int, tuple[tuple[int, int], ...], int]]:
    """Return each quota row's largest amount of each kind, and its number of grants."""
    inputs = run.inputs
    quotas, indexes, counts = np.unique(inputs.quotas, return_inverse=True, return_counts=True)
    largest = np.zeros((len(quotas), int(inputs.kinds.max()) + 1), np.int64)
    cells = np.repeat(indexes, np.diff(inputs.starts)), inputs.kinds
    np.maximum.at(largest, cells, inputs.amounts)
    parts = (tuple(enumerate(amounts)) for amounts in largest.tolist())
    return list(zip(quotas.tolist(), parts, counts.tolist(), strict=True))


def may_pass_holds(state: State, run: Run) -> Mask:
    """Return a mask of the grants that `scheduler.precedence` might exempt from some hold."""
    settings, passes = state.queue.settings, np.zeros(len(run.inputs.quotas), np.bool_)
    for request_id, plan in state.planned_starts.by_id.items():
        if plan.is_hold and settings.reclaim != NO_RECLAIM:
            passes[:] = True
        elif plan.is_hold and settings.preemption == LOWER_PRIORITY:
            passes |= run.inputs.priority > state.queue.requests[request_id].queued.priority
    return passes
