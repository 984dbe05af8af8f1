"""Keep a plan from idling a provider that its request is not short of (the rule `spare_kinds`).

Work without a duration counts as endless, so a plan for a GPU tomorrow would keep its API quota from today.
Instead, the provider kinds that are not yet the obstacle are *spare*, and the plan tightens in two steps:

    at first                  work without a duration, or with a limited one, may use them
    the start is near         only the agents whose release the plan awaits may
    the other kinds are free  they are no longer spare

Like planning, tightening is lazy: it happens when a request is about to use a spare kind. Each step is a new
`Promised` event. `spare_access` applies the result.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.commands import HIGH, NO_BACKFILL
from raftalloc.core.model.events import Promised, Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.placement import timeline
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler.backfill.open_ended import free_once_released
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.backfill.spare_access import may_use_spare_kinds, without_spare_kinds
from raftalloc.core.scheduler.feasibility import Blocked, try_start
from raftalloc.core.scheduler.reservations.draws.fleet_parts import start_choices
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start
from raftalloc.core.state.root import State


def mark_spare_kinds(state: State, event: Promised) -> Promised:
    """Add its spare kinds to a new plan."""
    if not state.rules.spare_kinds or state.queue.settings.backfill == NO_BACKFILL:
        return event
    kinds = [kind for kind, _ in event.total() if state.kinds.scope(kind) != NODE]
    if not kinds:
        return event
    plan = build_planned_start(event)
    if not plan.keeps_capacity:
        return event
    # The work that an earlier plan let in does not make a kind short.
    earlier = state.planned_starts.by_id.get(event.request_id)
    inherited = earlier.event.spare_kinds if earlier else ()
    # Emptying a provider stops its users on every node, so it waits for the other kinds unless time is short.
    is_urgent = state.queue.requests[event.request_id].queued.priority >= HIGH
    has_time = event.start_ms > _horizon_ms(state) or not is_urgent
    spare = tuple(
        kind
        for kind in kinds
        if kind in inherited or _is_free(state, plan, kind, after_open_ended=has_time)
    )
    return replace(event, spare_kinds=spare)


def tighten_plans(
    state: State, queued: Queued, new_starts: Sequence[PlannedStart]
) -> Iterator[Promised]:
    """Take the steps that are due for the plans whose spare kinds a request could use."""
    stored = state.planned_starts
    plans = {request_id: stored.by_id[request_id] for request_id in stored.with_spare_kinds}
    newest = {plan.event.request_id: plan for plan in new_starts}
    extra_starts = tuple(newest.values())
    protected = ProtectedStarts(state, queued, extra_starts)
    for _, plan in work.counted(sorted((plans | newest).items()), 2):
        if may_use_spare_kinds(state, queued, plan) and protected.includes(plan):
            event = _tighten(state, plan, extra_starts)
            if event != plan.event:
                yield event


def _tighten(state: State, plan: PlannedStart, extra_starts: tuple[PlannedStart, ...]) -> Promised:
    owner = state.queue.requests[plan.event.request_id].queued
    spare = plan.event.spare_kinds
    if _fits_without(state, owner, spare, extra_starts):
        # The spare kinds that are in use have become the obstacle, and the rest stay spare.
        spare = tuple(kind for kind in spare if _is_free(state, plan, kind))
        if not spare or _fits_without(state, owner, spare, extra_starts):
            return replace(plan.event, spare_kinds=(), is_near=False)
        plan = replace(plan, event=replace(plan.event, spare_kinds=spare))
    return replace(plan.event, is_near=plan.event.is_near or _is_near(state, plan))


def _horizon_ms(state: State) -> int:
    return state.now_ms + state.queue.interval_ms()


def _is_free(
    state: State, plan: PlannedStart, kind: str, *, after_open_ended: bool = False
) -> bool:
    """Return whether a plan's providers have its amount of a kind now, or once work without a duration ends."""
    column = state.kinds.column(kind)
    for supplier, amounts in work.counted(plan.amounts.items(), 1):
        if kind not in amounts:
            continue
        row = state.fleet.row(supplier)
        if row < 0:
            return False
        free = state.fleet.matrix.free.item(row, column)
        if after_open_ended and free < amounts[kind]:
            free = free_once_released(state, row, state.now_ms).item(column)
        if free < amounts[kind]:
            return False
    return True


def _is_near(state: State, plan: PlannedStart) -> bool:
    """Return whether known ends free a plan's other kinds within an ageing interval."""
    horizon_ms = _horizon_ms(state)
    if plan.event.start_ms > horizon_ms:
        return False
    if not plan.kind.expires:
        return True
    # A hold's start is only hoped for.
    for supplier, amounts in without_spare_kinds(plan).amounts.items():
        row = state.fleet.row(supplier)
        if amounts and row >= 0 and supplier not in plan.event.standby_nodes:
            free, _ = timeline.project_row(state, row, horizon_ms)
            if any(free[state.kinds.column(kind)] < amount for kind, amount in amounts.items()):
                return False
    return True


def _fits_without(
    state: State, owner: Queued, kinds: Sequence[str], extra_starts: tuple[PlannedStart, ...]
) -> bool:
    """Return whether a request could start now, anywhere, if it did not need some provider kinds."""
    columns = [state.kinds.column(kind) for kind in kinds]
    for option, demand in start_choices(state, owner):
        result = try_start(
            state, option, _omit(state, demand, columns), extra_starts, ranked_as=owner
        )
        if not isinstance(result, Blocked):
            return True
    return False


def _omit(state: State, demand: Demand, columns: Sequence[int]) -> Demand:
    parts = tuple(part for part in demand.provider_parts if part[0] not in columns)
    roles = tuple((_omit(state, role, columns), count) for role, count in demand.roles)
    sums = state.kinds.sum_amounts(demand.node_parts + demand.unplaced_parts + parts)
    return replace(demand, provider_parts=parts, roles=roles, sum_parts=tuple(sums.items()))
