"""Let a request without a duration run until a distant reservation (the rule `imposed_ends`).

This is a fallback for a request that cannot run indefinitely anywhere. It gets the latest end that
fits. Only reservations impose an end: to planned starts and budgets, the request still has none.

The possible ends, or *cutoffs*, are the starts of reservations at least `DISTANT_MS` away.

For example, a node is free now and reserved from 14:00. A request without a duration that fits
nowhere else starts on it, with an end at 14:00. `preemption.imposed_ends` later moves or enforces that.

The caller first tries the guess of `likely_run`. Failing that, it checks that `shortest_run` fits, and
`longest_run` then finds the latest cutoff that does.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.lookahead import booked_horizons
from raftalloc.core.state.queue.planned_starts import NO_PLANNED_STARTS
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Shortened(Queued):
    """A request whose duration was imposed. It is used for placement and never stored.

    Only its type differs, which tells the quota checks that the end is not the request's own.
    """


def applies(state: State, queued: Queued) -> bool:
    """Return whether a request may be shortened. A delegated budget needs an explicit duration."""
    return (
        state.rules.imposed_ends
        and not (queued.duration_ms or queued.terms.budget)
        and state.reservations.any_upcoming()
        and state.earliest_cutoff_ms(state.now_ms) > 0  # 0 means no cutoff.
    )


def planned_ends(state: State, option: Queued, start_ms: int) -> Iterator[int]:
    """Yield the ends to try for a planned run or a claim, best first. 0 means no end."""
    if option.duration_ms:
        yield start_ms + option.duration_ms
        return
    yield 0
    cutoff_ms = state.earliest_cutoff_ms(start_ms) if state.rules.imposed_ends else 0
    if not cutoff_ms:
        return
    # A provider's window rules out an endless run on every node. Still prefer one that is free until then.
    if state.rules.provider_window_ends and (
        window_ms := _provider_window_ms(state, option, cutoff_ms)
    ):
        yield window_ms
    yield cutoff_ms


def _provider_window_ms(state: State, option: Queued, after_ms: int) -> int:
    """Return the first later start of a window that books one of a request's provider kinds, or 0."""
    fleet = state.fleet
    kinds = [kind for kind, _ in option.demand if state.kinds.scope(kind) != NODE]
    starts = (
        window.event.start_ms
        for row in (fleet.providers() if kinds else ())
        for window in work.counted(state.reservations.upcoming_on(fleet.ids[row]), 1)
        if any(kind in kinds for kind, _ in window.event.demand)
    )
    return min((at_ms for at_ms in starts if at_ms > after_ms), default=0)


def shortest_run(state: State, queued: Queued) -> Queued:
    """Return the request shortened to the earliest cutoff, or unchanged if no end may be imposed."""
    if not applies(state, queued):
        return queued
    return _shorten(state, queued, state.earliest_cutoff_ms(state.now_ms))


def likely_run(
    state: State, capacity: FreeCapacity, queued: Queued, demand: Demand
) -> Queued | None:
    """Guess the longest run: until the latest time that some suitable node stays unbooked.

    If the guess fits, it saves the bisection in `longest_run`. Both agree only if the request also
    fits until every earlier cutoff. A gang or a planned start may prevent that, so those get None.
    So do requests with alternatives or without node kinds, which one node's horizon does not settle.
    """
    if queued.gang or queued.terms.has_options or not demand.node_parts:
        return None
    if capacity.planned_starts is not NO_PLANNED_STARTS:
        return None
    horizons = booked_horizons(state, capacity, demand)
    # A node's horizon is the time until which it stays unbooked. The mask zeroes unsuitable nodes.
    end_ms = int((horizons * feasible_nodes(state, capacity, demand)).max())
    is_cutoff = state.earliest_cutoff_ms(state.now_ms) <= end_ms < FOREVER_MS
    return _shorten(state, queued, end_ms) if is_cutoff else None


def _shorten(state: State, queued: Queued, end_ms: int) -> Queued:
    values = {field.name: getattr(queued, field.name) for field in fields(Queued)}
    values["duration_ms"] = end_ms - state.now_ms
    return Shortened(**values)


def longest_run(state: State, shortest: Queued, is_blocked: Callable[[Queued], bool]) -> Queued:
    """Bisect for the latest end, given that `shortest` fits."""
    cutoffs = state.cutoffs_ms(state.now_ms)

    def run_until(index: int) -> Queued:
        return replace(shortest, duration_ms=cutoffs.item(index) - state.now_ms)

    # Index 0 is the end of `shortest`, so the search starts at 1 and the result is at least 1.
    first_blocked = bisect_left(
        range(len(cutoffs)), x=True, lo=1, key=lambda index: is_blocked(run_until(index))
    )
    return run_until(first_blocked - 1)
