"""Let a request without a duration run until a distant reservation, from rules version 2.

This is a fallback for a request that cannot run indefinitely anywhere. It gets the latest end that
fits. Only reservations impose an end: to planned starts and budgets, the request still has none.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, fields, replace

from raftalloc.core.model.events import Queued
from raftalloc.core.model.rules import RULES_2
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Shortened(Queued):
    """A request whose duration was imposed. It is used for placement and never stored."""


def applies(state: State, queued: Queued) -> bool:
    """Return whether a request may be shortened. A delegated budget needs an explicit duration."""
    return (
        state.rules_version >= RULES_2
        and not (queued.duration_ms or queued.terms.budget)
        and state.reservations.any_upcoming()
        and state.reservations.earliest_cutoff_ms(state.now_ms) > 0
    )


def shortest_run(state: State, queued: Queued) -> Queued:
    """Return the request with the earliest end that may be imposed on it, if any."""
    if not applies(state, queued):
        return queued
    values = {field.name: getattr(queued, field.name) for field in fields(queued)}
    values["duration_ms"] = state.reservations.earliest_cutoff_ms(state.now_ms) - state.now_ms
    return Shortened(**values)


def longest_run(state: State, shortest: Queued, is_blocked: Callable[[Queued], bool]) -> Queued:
    """Bisect for the latest end, given that `shortest` fits."""
    cutoffs = state.reservations.cutoffs_ms(state.now_ms)

    def run_until(index: int) -> Queued:
        return replace(shortest, duration_ms=cutoffs.item(index) - state.now_ms)

    first_blocked = bisect_left(
        range(len(cutoffs)), x=True, lo=1, key=lambda index: is_blocked(run_until(index))
    )
    return run_until(first_blocked - 1)
