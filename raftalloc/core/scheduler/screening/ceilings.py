"""Compare the needs of queue buckets with what plans and reservations leave of a node, provider or quota.

A *ceiling* is the most that a request can take if it is still running at some time. A reservation's ceiling
binds every request, and a plan's only those that must respect it (`backfill.protected_starts`).

For example, a node has 6 cores free, and all its 8 are planned for 10:00. Its ceiling at 10:00 is 0.
At 9:50, a bucket behind the owner passes only if it has a request for at most 10 minutes.

Needs have the shape (kinds, slots).
"""

from collections.abc import Sequence

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.placement import timeline
from raftalloc.core.scheduler.backfill.precedence import short_run_ms
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.scheduler.screening.evictors import Evictors
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.reservations.table import DISTANT_MS
from raftalloc.core.state.root import State

PLANS_MAX = 48
"""Plans that give ceilings on one node, provider or quota."""
RESERVATIONS_MAX = 8
"""Reservations that give ceilings on one supplier."""


def plans_with_own_rank(state: State, plans: Sequence[PlannedStart]) -> list[PlannedStart]:
    """Leave out the plans of requeued victims, whose rank depends on their preemptors."""
    requests = state.queue.requests
    return [plan for plan in plans if not requests[plan.event.request_id].queued.behind]


def shortest_runs_ms(state: State, slots: Column, open_ended_ms: int = DISTANT_MS) -> Column:
    """Return each bucket's shortest run, if a request without a duration lasts `open_ended_ms`.

    The default is the earliest end that a reservation can impose.
    """
    buckets = state.queue.buckets
    shortest_ms = buckets.shortest_ms[slots]
    is_open_ended = buckets.has_open_ended[slots] != 0
    return np.where(is_open_ended, np.minimum(shortest_ms, open_ended_ms), shortest_ms)


class PlanCeilings:
    """The plans that bind every request of some buckets. Valid only while the state is unchanged.

    A plan's *line* is its index in `plans`.

    Attributes:
        binds: Whether each bucket must respect each plan, of shape (plans, slots).
        reaches: Whether it must, and would also still be running at the plan's start.
    """

    def __init__(
        self, state: State, slots: Column, plans: list[PlannedStart], *, on_quota: bool = False
    ) -> None:
        """With `on_quota`, a possible evictor passes any plan, and so does work whose imposed end comes first."""
        buckets = state.queue.buckets
        work.spend(50 + 5 * len(plans) + len(plans) * len(slots) // 200)
        self._state = state
        self.plans = plans
        short_ms = short_run_ms(state)
        fields = [
            (
                plan.event.request_id,
                state.queue.requests[plan.event.request_id].slot,
                short_ms if plan.kind.yields_to_short_work else 0,
                plan.event.start_ms - state.now_ms if plan.kind.yields_before_start else 0,
            )
            for plan in plans
        ]
        owner_ids, owner_slots, passing_ms, before_start_ms = np.array(fields).T
        head_ids = buckets.head[slots]
        places = self._rank(
            np.concatenate([slots, owner_slots]), np.concatenate([head_ids, owner_ids]), len(slots)
        )
        self._owner_places = places[len(slots) :]
        # A head that owns a plan is listed twice, and comes first as a head.
        self.binds: Mask = places[: len(slots)] > self._owner_places[:, None]
        shortest_ms = buckets.shortest_ms[slots]
        self.binds &= shortest_ms > passing_ms[:, None]
        evictors = Evictors(state, slots)
        for line, plan in enumerate(plans):
            if not plan.kind.yields_to_rank:
                self.binds[line] = True
            elif evictors.may_exist and (on_quota or plan.kind.yields_to_evictors):
                self.binds[line] &= ~evictors.select(plan)
            if plan.event.awaits_quota and not on_quota:
                self.binds[line] &= buckets.priority[slots] <= buckets.priority[owner_slots[line]]
        if on_quota and (cutoff_ms := state.earliest_cutoff_ms(state.now_ms)):
            shortest_ms = shortest_runs_ms(state, slots, cutoff_ms - state.now_ms)
        self.reaches: Mask = self.binds & (shortest_ms > before_start_ms[:, None])

    def _rank(self, slots: Column, request_ids: Column, head_count: int, /) -> Column:
        """Return the places of the heads, followed by those of the plans' owners."""
        return ranking.places_across(self._state, slots, request_ids, head_count)

    def in_order(self, lines: Sequence[int]) -> list[int]:
        """Sort lines by the places of their owners, claims first. The first plans rule out the most buckets."""

        def rank(line: int) -> tuple[bool, int, int]:
            plan = self.plans[line]
            is_ranked = plan.kind.yields_to_rank
            return is_ranked, self._owner_places.item(line) * is_ranked, plan.event.request_id

        return sorted(lines, key=rank)

    def active_at(self, starting: int, lines: Sequence[int]) -> list[int]:
        """Return those of `lines` whose planned runs cover the start of one plan."""
        start_ms = self.plans[starting].event.start_ms
        return [line for line in lines if self.plans[line].is_active(start_ms)]

    def exceeded_at(
        self, starting: int, needs: Column, free: Column, kept: dict[int, list[int]]
    ) -> Mask:
        """Select the buckets that exceed the ceiling at one plan's start.

        `free` has the amounts of that time by kind, and `kept` those of each active plan by line.
        """
        work.spend(10 + len(kept) * needs.size // 500)
        ceilings = free[:, None]
        if kept:
            ceilings = ceilings - np.array(list(kept.values())).T @ self._binding(list(kept))
        exceeded: Mask = np.logical_or.reduce(needs > np.maximum(ceilings, 0))
        exceeded &= self.reaches[starting]
        return exceeded

    def _binding(self, lines: list[int]) -> Mask:
        return self.binds.take(lines, axis=0)

    def exceeded_on(
        self, row: int, lines: Sequence[int], columns: list[int], needs: Column
    ) -> Mask:
        """Select the buckets that exceed a ceiling of the plans on a node or provider."""
        state = self._state
        kinds = [state.kinds.names[column] for column in columns]
        supplier_id = state.fleet.ids[row]
        kept = {
            line: [self.plans[line].amounts[supplier_id].get(kind, 0) for kind in kinds]
            for line in self.in_order(lines)
        }
        # Some checks count victims as ended. Doing so for all can only raise a ceiling.
        victims = bool(
            state.allocations.victims or state.waits.holds or state.planned_starts.claims
        )
        exceeded: Mask = np.zeros(needs.shape[1], np.bool_)
        for starting in kept:
            if np.count_nonzero(self.reaches[starting] > exceeded):
                start_ms = self.plans[starting].event.start_ms
                free, _ = timeline.project_row_cached(state, row, start_ms, victims=victims)
                active = {line: kept[line] for line in self.active_at(starting, list(kept))}
                exceeded |= self.exceeded_at(starting, needs, free.take(columns), active)
        return exceeded


def exceed_reservations(
    state: State, slots: Column, row: int, columns: list[int], needs: Column
) -> Mask:
    """Select the buckets that exceed a supplier's spare capacity at one of its next reservations."""
    plans = state.planned_starts.on_supplier(state.fleet.ids[row])
    if state.waits.holds or any(plan.kind.is_claim for plan in plans):
        return np.zeros(len(slots), np.bool_)  # Victims may add to the spare capacity.
    work.spend(20 + needs.size // 100)
    times, free, _ = timeline.booked_profile(state, row)
    ceilings = np.maximum(free[:RESERVATIONS_MAX, columns], 0)
    is_larger = (needs > ceilings[:, :, None]).any(axis=1)
    is_running = shortest_runs_ms(state, slots) > times[:RESERVATIONS_MAX, None] - state.now_ms
    exceeded: Mask = np.logical_or.reduce(is_larger & is_running)
    return exceeded


def have_claims(state: State, slots: Column) -> Mask:
    """Select the buckets with a preemptor, which yields to no plan and may use its claim."""
    has_claim = np.zeros(len(state.queue.buckets.status), np.bool_)
    for request_id in state.planned_starts.claims:
        has_claim[state.queue.requests[request_id].slot] = True
    return has_claim[slots]
