"""Rank the migrations and reservations that wait for capacity, and choose what is kept for them.

A wait hold keeps capacity on chosen nodes from the requests that do not outrank the wait, so that
small releases add up. It acts like a planned start. A migration that preempts has a claim on what
its victims free, which no priority outranks. Their notices name its `claim_id`.

In the functions below, `need` is the wait as it would be recorded now, without a hold, and `old` is
the stored one.

The hold goes where room is expected soonest. `keep_waiting` supposes that the work expected to end
within a horizon has ended, and takes the shortest horizon at which the owner fits. Work without an
end is expected to run as long again as it has so far, which steers holds away from services: a job
that started 10 minutes ago counts at the 15-minute horizon, and a day-old service at none.

A hold waits for work that ends within four hours, or that has no duration and started in the last four; a
tentative reservation waits for such work of any age. Its place is reconsidered after 15 minutes, then at
doubling intervals. It keeps no quota. Up to 128 wait at once, not counting lower priorities, and up to 32 per
drained node. The rest are retried on their timers.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Final

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import HOUR_MS
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.waits import CapacityAwaited, CapacityWaitEnded
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.reservations import placement_ids
from raftalloc.core.placement.timeline import release_times
from raftalloc.core.scheduler.backfill.forecast import subtract_plan
from raftalloc.core.scheduler.backfill.open_ended import has_ignored_end
from raftalloc.core.scheduler.backfill.precedence import yields_capacity
from raftalloc.core.scheduler.order.classes import outranks_wait
from raftalloc.core.state.queue.plans import PlannedStart, kind_of_wait
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.templates import Template
from raftalloc.core.state.root import State

WAITS_MAX: Final = 128
"""No wait begins while this many have at least its priority."""
HORIZON_MS: Final = 4 * HOUR_MS
"""How far ahead a hold looks, both for a window and for the end of the work in its way."""
HORIZONS_MS: Final = (0, 60_000, 240_000, 900_000, HOUR_MS, HORIZON_MS)
"""The horizons that `keep_waiting` tries, ascending."""
REVIEW_MS_MIN: Final = 900_000
"""A hold stays in place for this long, or for as long as its owner has already waited."""

Slot = tuple[Vector, Placement]
"""The resources and placement of one node. This is unrelated to a queue bucket's slot.

The node is -1 while an elastic pool has yet to add it.
"""


def is_current(state: State, wait: CapacityAwaited) -> bool:
    """Return whether a wait's owner still lacks a place."""
    if template := state.templates.by_id.get(wait.owner_id):
        return bool(template.unbooked)
    # Only the wait of a migration names a node: the one that its allocation must leave.
    if not wait.node_id:
        return wait.owner_id in state.reservations.at_risk
    row = state.allocations.row(wait.owner_id)
    must_leave = (
        state.fleet.row(wait.node_id) in state.fleet.drains or wait.node_id in state.pools.evictions
    )
    return must_leave and row >= 0 and not state.allocations.get(row, "replacement")


def end_outdated(state: State) -> list[CapacityWaitEnded]:
    """End the waits whose owner has found a place or is gone."""
    waits = work.counted(state.waits.by_id.values(), 2)
    return [CapacityWaitEnded(wait.owner_id) for wait in waits if not is_current(state, wait)]


def end_wait(state: State, owner_id: int) -> Iterator[CapacityWaitEnded]:
    """End an owner's wait, if it has one."""
    if owner_id in state.waits.by_id:
        yield CapacityWaitEnded(owner_id)


def awaited_start_ms(state: State, template: Template) -> int:
    """Return the start of the window for which a template competes, or 0 if there is none."""
    key = template.first_without_capacity() if state.rules.capacity_waits else None
    if key is None:
        return 0
    # The key is an occurrence's start, or 0 for a conditional reservation.
    start_ms = max(key or template.event.start_ms, state.now_ms)
    return start_ms if start_ms <= state.now_ms + HORIZON_MS else 0


# Precedence


def holds_ahead(state: State, priority: int, owner_id: int) -> list[PlannedStart]:
    """Return the others' claims, and the holds of higher priority or of the same and an older owner."""
    ahead = []
    for other_id, hold in work.counted(state.waits.holds.items(), 3):
        if other_id == owner_id:
            continue
        other = state.waits.by_id[other_id]
        ranks_ahead = (-other.priority, other_id) < (-priority, owner_id)
        goes_first = ranks_ahead or not hold.kind.yields_to_rank
        is_migration = bool(other.node_id)
        # A drain is recorded only after its first attempt, so its waits may not look current yet.
        if goes_first and (is_migration or is_current(state, other)):
            ahead.append(hold)
    return ahead


def plans_ahead(state: State, priority: int, owner_id: int) -> list[PlannedStart]:
    """Return `holds_ahead`, the claims of requests, and the plans of those that outrank a wait."""
    return holds_ahead(state, priority, owner_id) + [
        plan
        for request_id, plan in work.counted(state.planned_starts.by_id.items(), 3)
        if not plan.kind.yields_to_rank
        or (
            outranks_wait(state, state.queue.requests[request_id].queued, priority)
            and not yields_capacity(state, plan, priority)
        )
    ]


def plans_ahead_of_migration(state: State, allocation_id: int) -> list[PlannedStart]:
    """Return the plans that a replacement respects: all of them, unless it has had to wait."""
    wait = state.waits.by_id.get(allocation_id)
    if wait is None:
        return [*state.planned_starts.by_id.values(), *state.waits.holds.values()]
    ahead = plans_ahead(state, wait.priority, allocation_id)
    if kind_of_wait(wait).is_claim:  # A claim of its own puts it ahead of every rank.
        return [plan for plan in ahead if not plan.kind.yields_to_rank]
    return ahead


def subtract_plans(
    state: State, capacity: FreeCapacity, plans: Iterable[PlannedStart], start_ms: int, end_ms: int
) -> None:
    """Remove the plans that overlap a window from its capacity."""
    for plan in work.counted(plans, 5):
        overlaps = plan.event.start_ms < end_ms and start_ms < (plan.event.end_ms or FOREVER_MS)
        if overlaps and _has_ready_suppliers(state, plan):
            subtract_plan(state, plan, capacity.free, capacity.device_free)


def _has_ready_suppliers(state: State, plan: PlannedStart) -> bool:
    return all(row >= 0 and state.fleet.is_ready[row] for row in map(state.fleet.row, plan.amounts))


# Holds


def keep_waiting(
    state: State,
    need: CapacityAwaited,
    place: Callable[[Column], list[Slot]],
    until_ms: int,
    horizons_ms: Sequence[int] = HORIZONS_MS,
) -> Iterator[CapacityAwaited]:
    """Begin or review a wait, which is of no use after `until_ms`.

    `place` takes the allocation rows that are assumed to have ended. It returns all the slots that the
    owner needs, or an empty list.
    """
    old = state.waits.by_id.get(need.owner_id)
    if old is None and not may_begin(state, need.priority):
        return
    if old is not None and _stays_in_place(state, old, need):
        return

    @cache
    def slots_within(horizon_ms: int) -> list[Slot]:
        return place(expected_to_end(state, horizon_ms, until_ms))

    # A longer horizon frees at least as much, so test the longest and then bisect for the shortest.
    if slots_within(horizons_ms[-1]):
        shortest = bisect_left(horizons_ms, True, key=lambda span_ms: bool(slots_within(span_ms)))
        waited_ms = state.now_ms - old.since_ms if old else 0
        review_ms = state.now_ms + max(REVIEW_MS_MIN, waited_ms)
        yield with_hold(state, need, slots_within(horizons_ms[shortest]), review_ms)
    elif not _is_stored_without_hold(old, need):
        # No room is expected within any horizon, so record the wait without a hold.
        yield replace(need, since_ms=state.now_ms)


def _is_stored_without_hold(old: CapacityAwaited | None, need: CapacityAwaited) -> bool:
    """Return whether the stored wait already has this need, and no hold."""
    if old is None or old.suppliers:
        return False
    return old.demand == need.demand and old.end_ms == need.end_ms


def may_begin(state: State, priority: int) -> bool:
    """Return whether fewer than `WAITS_MAX` waits have at least this priority."""
    waits = work.counted(state.waits.by_id.values(), 1)
    return sum(wait.priority >= priority for wait in waits) < WAITS_MAX


def _stays_in_place(state: State, old: CapacityAwaited, need: CapacityAwaited) -> bool:
    """Return whether a wait's hold still matches its need, and is not due for review."""
    # A wait without suppliers has no hold. An empty demand stands for whole nodes.
    if not old.suppliers or need.demand not in ((), old.demand):
        return False
    hold = state.waits.holds[old.owner_id]
    if not _has_ready_suppliers(state, hold):
        return False
    if hold.kind.ends_without_victims:
        return old.claim_id in state.allocations.victims
    return state.now_ms < old.review_ms and old.end_ms == need.end_ms


def expected_to_end(state: State, horizon_ms: int, until_ms: int) -> Column:
    """Return the allocation rows that end within a horizon, or have no end and are younger than it."""
    rows = state.allocations.live_rows()
    columns = state.allocations.table.columns
    work.spend(30 + len(rows) // 50)
    # An allocation in a reservation returns its capacity to that reservation.
    rows = rows[columns["reservation_id"][rows] == 0]
    ends = release_times(state, rows, victims=True)
    endless = has_ignored_end(state, rows)
    is_open_ended = release_times(state, rows, victims=True, endless=endless) == FOREVER_MS
    is_young = is_open_ended & (state.now_ms - columns["granted_ms"][rows] < horizon_ms)
    ends_in_time = ends < min(state.now_ms + horizon_ms, until_ms)
    expected: Column = rows[is_young | ends_in_time]
    return expected


def with_hold(
    state: State, need: CapacityAwaited, slots: list[Slot], review_ms: int
) -> CapacityAwaited:
    """Return a wait whose hold keeps these slots."""
    old = state.waits.by_id.get(need.owner_id)
    demand = need.demand
    if not demand:
        # The owner needs whole nodes. They can differ, so take the largest amount of each kind.
        ascending = sorted(pair for resources, _ in slots for pair in resources)
        # `dict` keeps each kind's last amount, which is its largest.
        demand = tuple(dict(ascending).items())
    nodes: list[str] = []
    suppliers: list[str] = []
    devices: list[tuple[str, int]] = []
    for _, placement in work.counted(slots, 5):
        node_id, supplier_ids, device_units = placement_ids(state, demand, placement)
        nodes.append(node_id)
        # A kind that this placement has no supplier for is assigned to the node.
        suppliers += [supplier_id or node_id for supplier_id in supplier_ids]
        if need.demand:
            devices += device_units
    return replace(
        need,
        demand=demand,
        nodes=tuple(nodes),
        suppliers=tuple(suppliers),
        devices=tuple(devices),
        # The time counts from the first of consecutive holds.
        since_ms=old.since_ms if old and old.suppliers else state.now_ms,
        review_ms=review_ms,
    )
