"""Read a copied limit, and bring its copies up to date, in bounded work. See `state.throttle.copies`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.throttling.throttle import COST_MAX
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.copies import Copies, Generation
from raftalloc.core.state.throttle.limits import Limit, Provider, Throttle
from raftalloc.core.throttle.buckets import apply_changes, current_limit

REPLAYS_PER_ENTRY: Final = 8
"""The missed changes that each log entry applies to idle copies, so that changes do not pile up."""
SCANNED_COPIES_MAX: Final = 64


def update_idle_copies(throttle: Throttle) -> None:
    """Bring a few of the oldest copies up to date."""
    replays = 0
    while throttle.changed_limits and replays < REPLAYS_PER_ENTRY:
        name, scope = next(iter(throttle.changed_limits))
        provider = throttle.provider(name)
        copies = provider.copies.get(scope)
        if copies is None or not copies.changes:
            del throttle.changed_limits[name, scope]
            continue
        replays += len(copies.changes)
        oldest = provider.limits[copies.generations[0].scopes[-1]]
        provider.put_limit(apply_changes(provider, oldest, copies.changes))


def capture_limits(provider: Provider) -> Iterator[Limit]:
    """Capture the stored limits now, and return an iterator that applies their missed changes one by one."""
    limits = list(provider.limits.values())
    outdated = {scope: each.capture() for scope, each in provider.copies.items() if each.changes}
    captured = Provider(provider.name, copies=outdated)
    return (apply_changes(captured, each, captured.missed_changes(each.scope)) for each in limits)


def most_used(state: State, provider: Provider, scope: str, now_ms: int) -> Limit:
    """Return whichever of a limit and its copies has the smallest share of a bucket left."""
    copies = provider.copies.get(scope)
    scopes = [scope, *_find_candidates(provider, copies)] if copies else [scope]
    limits = (current_limit(state, provider, each, now_ms) for each in work.counted(scopes, 10))
    return min(limits, key=_share_left)


def _find_candidates(provider: Provider, copies: Copies) -> list[str]:
    """Return the most used copies. Those of each generation go on to compete with those of the next.

    A change can reorder a generation whose copies hold tokens or have retired buckets. Until those are up to
    date, the result may therefore miss the most used one, unless there are few enough to return them all.
    """
    if copies.changes and len(copies) <= SCANNED_COPIES_MAX:
        return list(copies)
    candidates = [provider.limits[scope] for scope in copies.generations[0].most_used()]
    for change, generation in zip(copies.changes, copies.generations[1:], strict=True):
        limits = {each.scope: apply_changes(provider, each, [change]) for each in candidates}
        limits |= {scope: provider.limits[scope] for scope in generation.most_used()}
        rivals = Generation()
        for scope, limit in limits.items():
            rivals.put(scope, limit.measure_use())
        candidates = [limits[scope] for scope in rivals.most_used()]
    return [limit.scope for limit in candidates]


def _share_left(limit: Limit) -> int:
    return min(
        (bucket.tokens - limit.held_in(bucket)) * COST_MAX // max(bucket.burst, 1)
        for bucket in limit.buckets
    )
