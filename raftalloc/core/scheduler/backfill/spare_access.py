"""Decide which requests may use the spare kinds of a plan. `spare_kinds` chooses those kinds.

The result for a pending request improves only when a plan changes, so a grant needs to wake nothing.
It depends on the agent, so a probe that stands for a whole bucket must use `loosest_plans`.
"""

from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.providers import all_demands
from raftalloc.core.state.queue.pending import HOLD_INTERVALS
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

Holders = dict[tuple[str, str], int]
"""The log index of the first awaited grant, by agent ID and principal."""


def wants_spare_kind(queued: Queued, plan: PlannedStart) -> bool:
    """Return whether some option of a request has a spare kind of another request's plan."""
    spare = plan.event.spare_kinds
    if not spare or plan.event.request_id == queued.request_id:
        return False
    demands = all_demands(queued.demand, queued.terms)
    return any(kind in spare for demand in demands for kind, _ in demand)


def may_use_spare_kinds(state: State, queued: Queued, plan: PlannedStart) -> bool:
    """Return whether a request wants spare kinds that the plan does not keep from it."""
    if not wants_spare_kind(queued, plan):
        return False
    # Work that could delay the start for longer than this is kept out. The duration 0 means none.
    longest_ms = state.queue.interval_ms() * (HOLD_INTERVALS if plan.kind.expires else 1)
    if not plan.event.is_near and queued.duration_ms <= longest_ms:
        return True
    table = state.allocations.table
    work.spend(10 + table.high_water // 1_000)
    agents = table.columns["agent"][: table.high_water]
    rows = np.flatnonzero(agents == state.strings.find(queued.agent_id))
    return _is_nested(state, queued, _awaited_holders(state, plan, rows))


def without_spare_kinds(plan: PlannedStart) -> PlannedStart:
    """Return a plan as it binds a request that may use its spare kinds."""
    spare = plan.event.spare_kinds
    amounts = {
        supplier: {kind: amount for kind, amount in kinds.items() if kind not in spare}
        for supplier, kinds in work.counted(plan.amounts.items(), 1)
    }
    return replace(plan, amounts=amounts, omitted_kinds=spare)


def binding_part_for_queue(state: State, plan: PlannedStart) -> PlannedStart:
    """Return a plan without its spare kinds, unless it keeps them from every pending request."""
    if not plan.event.spare_kinds:
        return plan
    if plan.event.is_near:
        holders = _awaited_holders(state, plan, _rows_in_the_way(state, plan))
        requests = work.counted(state.queue.requests.values(), 1)
        if not any((each.queued.agent_id, each.queued.principal) in holders for each in requests):
            return plan
    return without_spare_kinds(plan)


def loosest_plans(state: State, queued: Queued) -> tuple[PlannedStart, ...]:
    """Return the `extra_starts` with which a probe stands for the requests of every agent."""
    return tuple(map(without_spare_kinds, _wanted_plans(state, queued)))


class BucketAccess:
    """Tells apart the requests of one bucket by their access. The state must not change during use."""

    def __init__(self, state: State, sample: Queued) -> None:
        self._state = state
        self._holders = {
            plan.event.request_id: _awaited_holders(state, plan, _rows_in_the_way(state, plan))
            for plan in _wanted_plans(state, sample)
        }
        self._agents = {agent: None for each in self._holders.values() for agent, _ in each}
        self.matters = bool(self._holders)

    def key(self, queued: Queued) -> tuple[int, ...]:
        """Return a key among whose requests a longer one fits only if a shorter one does."""
        has_duration = queued.duration_ms > 0
        if queued.agent_id not in self._agents:
            return (has_duration,)
        plans = work.counted(self._holders.items(), 1)
        owners = (owner for owner, holders in plans if _is_nested(self._state, queued, holders))
        return has_duration, *owners


def _wanted_plans(state: State, queued: Queued) -> list[PlannedStart]:
    plans = state.planned_starts
    candidates = (plans.by_id[request_id] for request_id in plans.with_spare_kinds)
    return [plan for plan in candidates if wants_spare_kind(queued, plan)]


def _rows_in_the_way(state: State, plan: PlannedStart) -> Column:
    """Return the allocations on the suppliers of a plan's other kinds."""
    rows: list[int] = []
    for supplier, kinds in without_spare_kinds(plan).amounts.items():
        if kinds:
            rows += state.allocations.supplier_index.rows(state.fleet.row(supplier))
    return np.array(rows, np.int64)


def _awaited_holders(state: State, plan: PlannedStart, rows: Column) -> Holders:
    """Return the agents whose allocations, among `rows`, the plan expects to free its other kinds."""
    get = state.allocations.get
    text = state.strings.text
    holders: Holders = {}
    for row in work.counted(rows.tolist(), 5):
        may_end_in_time = plan.kind.expires or 0 < get(row, "ends_ms") <= plan.event.start_ms
        if may_end_in_time and _holds_other_kind(state, plan, row):
            agent = text(get(row, "agent")), text(get(row, "principal"))
            index = get(row, "index")
            holders[agent] = min(holders.get(agent, index), index)
    return holders


def _holds_other_kind(state: State, plan: PlannedStart, row: int) -> bool:
    for column, _, supplier in state.allocations.parts(row):
        kind = state.kinds.names[column]
        is_planned = kind in plan.amounts.get(state.fleet.ids[supplier], ())
        if is_planned and kind not in plan.event.spare_kinds:
            return True
    return False


def _is_nested(state: State, queued: Queued, holders: Holders) -> bool:
    """Return whether a request's agent already had an awaited allocation when it made the request."""
    granted_index = holders.get((queued.agent_id, queued.principal))
    pending = state.queue.requests.get(queued.request_id)
    return granted_index is not None and (pending is None or granted_index < pending.index)
