"""Backfill: let a request overtake others only if it delays none of their planned starts.

Planning is lazy. When a request would overtake blocked ones, each of them first gets its earliest
known start time and placement, and the request is retried around those plans. A plan lasts until
its request starts or leaves, or until it becomes infeasible or falls far behind (`validation`).

For example, a node has 8 cores, of which 6 are in use until 10:00, and a request for 8 is pending.
At 9:00, a request for 2 cores arrives. The pending one is planned for 10:00, so the new one starts
only if its duration is at most an hour.

- The heads of the first `depth` blocked buckets are protected, where `depth` is a queue setting. This
  is conservative backfill with bounded depth, as in Slurm's backfill.c. Depth 1 is EASY backfill.
- A request blocked by a quota is planned only when overtaken from within that quota.
- Plans rely on known end times. A request that must wait for allocations without one may get a hold
  (`start_search`). An overdue request is protected at any depth (`order.overdue`).
- A provider that the request is not short of stays in use until the start is near (`spare_kinds`).
- An overdue hold whose nodes are refilled by possible preemptors gets further nodes (`standby`).
- Short work passes a hold until only known end times stand in the way of its request.
- An overdue request's plan is searched again at intervals, and replaced if it can start earlier.
- A request that needs a throttled node gets no plan until it is overdue, because the node's future
  load is unknown.
- After a failed search (`Unpromised`), the request can be overtaken and is not planned again for
  `REPLAN_INTERVAL_MS`.
- Once a second's searches are used up (`SearchBudget`), only overdue requests are planned until the next.

Plans cover quota only with the rule `planned_quota`, and requests become overdue only with
`overdue_holds`. With `firm_claims`, a preemptor that has a claim yields to none of these plans, and
claims do not count towards `PLANNED_STARTS_MAX`. Searches are counted only with `paced_planning`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, islice

import numpy as np

from raftalloc.core import work
from raftalloc.core.fairshare.drf import ranking_quota
from raftalloc.core.model.commands import LOW, NO_BACKFILL
from raftalloc.core.model.events import Promised, Queued, Unpromised
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.pressure import is_throttled_everywhere
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.backfill.forecast import ReleaseForecast
from raftalloc.core.scheduler.backfill.planned_quota import bounded_quotas
from raftalloc.core.scheduler.backfill.precedence import short_run_ms
from raftalloc.core.scheduler.backfill.spare_kinds import mark_spare_kinds, tighten_plans
from raftalloc.core.scheduler.backfill.standby import refilled_owners, widen_holds
from raftalloc.core.scheduler.backfill.start_search import Start, earliest_start, known_start
from raftalloc.core.scheduler.feasibility import (
    build_charge,
    end_time_ms,
    known_options,
    required_members,
    role_requests,
)
from raftalloc.core.scheduler.order import overdue, ranking
from raftalloc.core.scheduler.reservations.draws.fleet_parts import (
    choices_within_quota,
    may_draw_in_part,
    start_choices,
)
from raftalloc.core.state.queue.buckets import CAPACITY, PROVIDER, QUOTA
from raftalloc.core.state.queue.planned_starts import PLANNED_STARTS_MAX
from raftalloc.core.state.queue.plans import PlannedStart, build_planned_start
from raftalloc.core.state.root import State

REPLAN_INTERVAL_MS = 15_000
"""Minimum delay before repeating a failed search."""
BUCKET_SCAN_MAX = 128
"""Maximum buckets scanned for requests that need a plan."""


def plan_starts_ahead(
    state: State, queued: Queued, in_place_of: Queued | None = None
) -> list[Promised | Unpromised]:
    """Plan starts for the requests that `queued` would overtake. Few searches run per call.

    A request that takes the turn of another (`in_place_of`) overtakes only what that one would, but
    is judged by its own duration.
    """
    if not state.queue.requests:
        return []
    return Planner(state, in_place_of or queued).plan_ahead_of(queued)


class Planner:
    """Plans the starts ahead of one request's turn, once. Valid only while the state is unchanged."""

    def __init__(self, state: State, turn_owner: Queued, *, skipped_id: int = 0) -> None:
        """The request `skipped_id` gets no new plan."""
        self._state = state
        self._skipped_id = skipped_id
        self._turn_owner = turn_owner
        self._forecast = ReleaseForecast(state)
        self._events: list[Promised | Unpromised] | None = None
        self._new_starts: list[PlannedStart] = []

    def plan_ahead_of(self, queued: Queued) -> list[Promised | Unpromised]:
        """Return the events that must precede a grant to `queued` in this turn."""
        state = self._state
        turn_owner = self._turn_owner
        if state.rules.firm_claims and turn_owner.request_id in state.planned_starts.claims:
            return []  # A preemptor yields to no plan.
        if self._events is None:
            self._events = list(self._search())
        new_starts = list(self._new_starts)
        changes: list[Promised] = []
        is_short = 0 < queued.duration_ms <= short_run_ms(state)
        if is_short:
            # Short work may pass a hold, but not a planned start, so first convert the holds that it would delay.
            end_ms = state.now_ms + queued.duration_ms
            changes += _convert_holds(self._forecast, turn_owner, end_ms, new_starts)
        if new_starts or state.planned_starts.with_spare_kinds:
            changes += tighten_plans(state, queued, new_starts)
        if not (changes or new_starts):  # After a change, the caller comes back.
            changes += widen_holds(state, queued)
        if not (changes or is_short):
            return self._events
        # A plan that was made and then changed in this call keeps only its last event.
        last_by_request = {event.request_id: event for event in chain(self._events, changes)}
        return list(last_by_request.values())

    def _search(self) -> Iterator[Promised | Unpromised]:
        state = self._state
        new_starts = self._new_starts
        # Both generators read `new_starts` as it grows, so each new plan counts against their limits.
        for head in chain(
            overdue.unplanned(state, self._turn_owner, new_starts),
            _unplanned_ahead(state, self._turn_owner, new_starts),
        ):
            if head.request_id == self._skipped_id:
                continue
            start = earliest_start(self._forecast, head, tuple(new_starts))
            event = _search_outcome(state, head.request_id, start)
            if event is not None:
                yield event
            if isinstance(event, Promised):
                new_starts.append(build_planned_start(event))


def _search_outcome(
    state: State, request_id: int, start: Start | None
) -> Promised | Unpromised | None:
    """Return the event that records a search, which found `start` or nothing.

    `Promised` stores a plan. `Unpromised` records a search that gave none, and when to try again.
    """
    plan = state.planned_starts.by_id.get(request_id)
    has_valid_plan = plan is not None and not overdue.is_outdated(state, plan)
    if plan and has_valid_plan and (start is None or start.start_ms >= plan.event.start_ms):
        # The plan stays. Record the attempt without deferring the next, in case it is dropped.
        return Unpromised(request_id, state.now_ms)
    if start is not None:
        return _to_event(state, start)
    pending = state.queue.requests[request_id]
    if ranking.may_hold(state, pending):
        delay_ms = min(REPLAN_INTERVAL_MS, state.queue.hold_ms(pending))
        return Unpromised(request_id, state.now_ms + delay_ms)
    if request_id in state.caches.unplannable:
        # A restored replica lacks this cache and repeats the search, but must emit the same events.
        return None
    return Unpromised(request_id, state.now_ms + REPLAN_INTERVAL_MS)


def _convert_holds(
    forecast: ReleaseForecast, turn_owner: Queued, end_ms: int, new_starts: list[PlannedStart]
) -> Iterator[Promised]:
    """Turn a hold into a planned start if known end times alone let its request start before `end_ms`.

    `end_ms` is when the short request would end. The hold of `turn_owner`, whose turn it has, stays.
    Each new plan is appended to `new_starts`.
    """
    state = forecast.state
    plans = state.planned_starts.by_id | {plan.event.request_id: plan for plan in new_starts}
    owners = (owner for owner, plan in plans.items() if plan.kind.yields_to_short_work)
    for request_id in sorted(owners):
        pending = state.queue.requests[request_id]
        if request_id != turn_owner.request_id:
            earlier = tuple(other for other in new_starts if other.event.request_id < request_id)
            if start := known_start(forecast, pending, earlier, before_ms=end_ms):
                event = _to_event(state, start)
                yield event
                new_starts.append(build_planned_start(event))


def _to_event(state: State, start: Start) -> Promised:
    event = build_planned_start_event(
        state, start.option, start.placements, start.start_ms, start.end_ms, held=False
    )
    event = replace(event, members=start.members, expires_ms=start.expires_ms)
    return mark_spare_kinds(state, event)


def _unplanned_ahead(
    state: State, queued: Queued, new_starts: Sequence[PlannedStart]
) -> Iterator[Queued]:
    """Yield the heads within the backfill depth that are due for a search, unless overdue."""
    depth = state.queue.backfill_depth()
    plans = state.planned_starts
    if not depth or not _can_plan(state):
        return
    key = _order_key(state)
    # Skip the scan while the record of `_cache_all_planned` is valid.
    if state.caches.backfill_key == key and (
        state.caches.shares.watched or not _shares_matter(state)
    ):
        return
    lowest_priority = state.queue.search_budget.lowest_priority(state.now_ms)
    if lowest_priority > LOW and not _has_unplanned_head(state, lowest_priority):
        return
    # Claims do not count towards `PLANNED_STARTS_MAX`.
    exempt_count = len(plans.claims) if state.rules.firm_claims else 0
    for head in _blocked_ahead(state, queued, depth):
        plan_count = len(plans.by_id) - exempt_count + len(new_starts)
        if (
            plan_count < PLANNED_STARTS_MAX
            and head.priority >= lowest_priority
            and _needs_plan(state, head.request_id)
            and not overdue.must_wait_for_turn(state, head, new_starts, queued)
        ):
            yield head
    leaves_queue = queued.count == 1 and queued.request_id in state.queue.requests
    if new_starts or leaves_queue:
        return  # The plans or the queue are about to change, which would outdate a cached result.
    # With backfill off, any release can outdate a hold, so the result cannot be cached.
    if state.queue.settings.backfill != NO_BACKFILL and _all_heads_planned(state, depth):
        _cache_all_planned(state, key)


def _has_unplanned_head(state: State, lowest_priority: int) -> bool:
    """Return whether a bucket of at least this priority has a head that is due for a search."""
    queue = state.queue
    heads = queue.buckets.head[queue.buckets.priority >= lowest_priority].tolist()
    return any(_needs_plan(state, head) for head in work.counted(heads, 2))


def _cache_all_planned(state: State, key: tuple[object, ...]) -> None:
    """Record that no scan is needed until the plans or the order change.

    The key does not cover shares. For those, `watched` lists the pending requests' quotas, and a change
    to the usage of any of them empties it.
    """
    state.caches.backfill_key = key
    agent_types = state.queue.buckets.agent_types(state.queue.buckets.plannable_slots())
    state.caches.shares.watched = {
        ranking_quota(state, agent_type): None for agent_type in work.counted(agent_types, 3)
    }


def unplanned_heads(
    state: State, slots_within: Callable[[int], Iterable[int]]
) -> Iterator[tuple[Queued, list[int] | None]]:
    """Yield the bucket heads that may need a plan if overtaken, for the fast path's `plan_guard`.

    Each comes with the quota rows that the overtaking request must be under, or None for any.
    `slots_within` lists the buckets that a scan to some depth may reach.
    """
    yield from ((head, None) for head in overdue.unplanned(state))
    yield from ((owner, None) for owner in refilled_owners(state))
    depth = state.queue.backfill_depth()
    buckets = state.queue.buckets
    if not depth or not _can_plan(state):
        return
    slots = buckets.plannable_slots() & (buckets.next_plan_ms <= state.now_ms)
    slots &= ~overdue.overdue_slots(state)
    if not state.rules.planned_quota:
        slots &= buckets.status != QUOTA
    if not slots.any():
        return
    for slot in work.counted(filter(slots.item, slots_within(depth)), 10):
        head = state.queue.requests[buckets.at(slot).head].queued
        if not _needs_plan(state, head.request_id) or _is_throttled(state, head):
            continue
        # Use the blocker that admission recorded. A bucket without one needs a quota check.
        if buckets.status[slot] == QUOTA:
            yield head, [buckets.quota_row.item(slot)]
        elif buckets.status[slot] in (CAPACITY, PROVIDER) or _quota_allows(state, head):
            yield head, None
        elif state.rules.planned_quota:
            # A new request blocked by quota stays blocked until something is released.
            yield head, _blocking_quotas(state, head)


def lacks_end_times(state: State) -> bool:
    """Return whether backfill is enabled but has no end time to plan from."""
    return state.queue.backfill_depth() > 0 and not _can_plan(state)


def always_counts(state: State, slot: int) -> bool:
    """Return whether a bucket counts towards the backfill depth, however the usage changes.

    `_blocked_ahead` passes over the other buckets in some states, or finds them at another rank. The
    fast path uses this to bound how far a scan can reach.
    """
    head = state.queue.requests[state.queue.buckets.at(slot).head]
    queued = head.queued
    if queued.behind:
        return False  # It is a requeued victim, whose rank depends on its preemptor.
    if queued.request_id in state.planned_starts.by_id:
        return True
    return not (
        queued.terms.budget
        or queued.reservation_id
        or bounded_quotas(state, queued.agent_type)
        or ranking.is_overdue(state, head)
        or _is_throttled(state, queued)
    )


def _all_heads_planned(state: State, depth: int) -> bool:
    """Return whether every protected bucket head already has a planned start."""
    protected_count = min(depth, int(np.count_nonzero(state.queue.buckets.plannable_slots())))
    if len(state.planned_starts.by_id) < protected_count:
        return False
    heads = (state.queue.buckets.at(slot).head for slot in ranking.slots_in_order(state, depth))
    plans = map(state.planned_starts.by_id.get, islice(heads, depth))
    return all(plan is not None and not _awaits_release(state, plan) for plan in plans)


def _awaits_release(state: State, plan: PlannedStart) -> bool:
    """Return whether any release can outdate the plan of a request within the backfill depth."""
    return state.rules.ranked_holds and plan.kind.expires and plan.awaits_only_quota(state.rules)


def _shares_matter(state: State) -> bool:
    """Return whether a change in usage can reorder the queue."""
    return state.queue.uses_shares() and not ranking.has_one_rank(state)


def _order_key(state: State) -> tuple[object, ...]:
    """Return a cache key for the plans and the order. `ShareCache.watched` covers the shares."""
    queue = state.queue
    return (
        queue.version,
        queue.buckets.candidate_version,
        state.planned_starts.version,
        queue.settings,
    )


def _needs_plan(state: State, request_id: int) -> bool:
    """Return whether a request within the backfill depth is due for a search."""
    pending = state.queue.requests[request_id]
    plan = state.planned_starts.by_id.get(request_id)
    if pending.next_plan_ms > state.now_ms or ranking.is_overdue(state, pending):
        return False  # It must wait to retry, or `overdue.unplanned` selects it instead.
    if state.queue.settings.backfill == NO_BACKFILL or (plan and _awaits_release(state, plan)):
        return plan is None or overdue.is_outdated(state, plan)
    return plan is None and request_id not in state.caches.unplannable


def _can_plan(state: State) -> bool:
    """Return whether some end time is known, or holds make that unnecessary."""
    if state.rules.ranked_holds or state.queue.settings.backfill == NO_BACKFILL:
        return True
    return bool(
        state.allocations.timed_count or state.reservations.by_id or state.planned_starts.by_id
    )


def _blocked_ahead(state: State, queued: Queued, depth: int) -> Iterator[Queued]:
    """Yield the first `depth` bucket heads ahead of `queued` that have a plan or lack capacity.

    With the rule `planned_quota`, also yield up to `depth` *quota rivals* on the way: heads that are
    blocked by a quota on the path of `queued`. Heads without a plan are skipped if they are throttled, or
    overdue, since `overdue.unplanned` selects those.
    """
    buckets = state.queue.buckets
    requests = state.queue.requests
    quotas = state.quotas
    protected_count = 0
    rank = ranking.QueueRank(state, queued)
    if queued.request_id not in requests and rank.has_best_class():
        return
    quota_rivals_left = depth if state.rules.planned_quota else 0
    quota_path = list(quotas.chain(quotas.charged_row(queued.agent_type)))
    for slot in islice(ranking.slots_in_order(state, BUCKET_SCAN_MAX), BUCKET_SCAN_MAX):
        work.spend(20)
        head = requests[buckets.at(slot).head]
        if head.queued.request_id == queued.request_id or not rank.is_behind(head):
            return
        if head.queued.request_id not in state.planned_starts.by_id:
            if _has_quota_blocker(state, slot, head.queued):
                # The recorded blocker still holds, so a head that is no rival needs no quota check.
                is_rival = quota_rivals_left and buckets.quota_row.item(slot) in quota_path
                if not is_rival:
                    continue
            if ranking.is_overdue(state, head) or _is_throttled(state, head.queued):
                continue
            if not _quota_allows(state, head.queued):
                if quota_rivals_left and any(
                    row in quota_path for row in _blocking_quotas(state, head.queued)
                ):
                    quota_rivals_left -= 1
                    yield head.queued
                continue
        yield head.queued
        protected_count += 1
        if protected_count == depth:
            return


def _blocking_quotas(state: State, queued: Queued) -> list[int]:
    """Return the blocking quota nearest to the leaf, for each option that has one."""
    path = list(state.quotas.chain(state.quotas.charged_row(queued.agent_type)))
    rows = []
    for option, demand in start_choices(state, queued):
        members = required_members(state, option)
        charge = build_charge(option, demand, members, end_time_ms(state, option))
        blocking = [shortfall.row for shortfall in checks.find_shortfalls(state, charge)]
        nearest = next((row for row in path if row in blocking), None)
        if nearest is not None:
            rows.append(nearest)
    return rows


def _has_quota_blocker(state: State, slot: int, head: Queued) -> bool:
    """Return whether a bucket's cached quota blocker still holds. It says nothing about a shared draw."""
    buckets = state.queue.buckets
    if buckets.status[slot] != QUOTA or may_draw_in_part(state, head):
        return False
    return not (state.freed.everything or buckets.quota_row.item(slot) in state.freed.quotas)


def _quota_allows(state: State, queued: Queued) -> bool:
    """Return whether quotas allow the request or one of its alternatives."""
    return any(choices_within_quota(state, queued))


def _is_throttled(state: State, queued: Queued) -> bool:
    """Return whether throttling blocks the request and all its alternatives on every node."""
    return bool(state.fleet.throttled) and all(
        any(is_throttled_everywhere(state, role) for role, _ in demand.by_role(1))
        for _, demand in known_options(state, queued)
    )


def build_planned_start_event(
    state: State,
    queued: Queued,
    placements: Sequence[Placement],
    start_ms: int,
    end_ms: int,
    *,
    held: bool,
) -> Promised:
    """Build the `Promised` event, converting fleet rows to node IDs. `held` marks a claim."""
    columns_by_role = [
        [state.kinds.column(kind) for kind, _ in role.demand] for role in role_requests(queued)
    ]
    nodes: list[str] = []
    suppliers: list[str] = []
    devices: list[tuple[str, int]] = []
    for placement in placements:
        nodes.append(state.fleet.ids[placement.node] if placement.node >= 0 else "")
        columns = columns_by_role[placement.role]
        suppliers += [placement.supplier_id(state, column) for column in columns]
        devices += [(str(device), units) for device, units in placement.devices]
    return Promised(
        request_id=queued.request_id,
        start_ms=start_ms,
        end_ms=end_ms,
        held=held,
        members=len(placements),
        demand=queued.demand,
        nodes=tuple(nodes),
        suppliers=tuple(suppliers),
        devices=tuple(devices),
        roles=queued.terms.roles,
        gpu_models=queued.gpu_models if state.kinds.models else (),
        reservation_id=queued.reservation_id,
    )
