"""Rule out buckets that differ only in size, with a few trial placements.

Pruning never changes a decision. It removes only buckets that an attempt would find blocked. It tests a
*group*, a part of a bucket family, at once: first all the family's candidates, then halves of those,
and so on. Blocking a bucket records what it waits for: a status and a quota row, which is -1 unless a
quota is the cause.

For example, a family of 32 buckets asks for 1 to 32 cores, and their quota has 10 left. The first group
is all 32. Its probe, a trial request for the group's smallest amount, fits with 1 core, so the group is
halved. The upper half's probe for 17 cores fails, which blocks 16 buckets in one attempt.
"""

from dataclasses import replace

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.backfill.spare_access import loosest_plans
from raftalloc.core.scheduler.feasibility import Blocked, compile_pending, try_start
from raftalloc.core.state.queue.buckets import NO_DURATION, UNKNOWN, SlotMask
from raftalloc.core.state.root import State

GROUP_MIN = 16
"""Fewer buckets than this are cheaper to try one by one."""
PROBES_MAX = 32
"""Maximum groups probed per family."""


def prune_family(state: State, candidates: SlotMask, failed: Queued, keep: list[int]) -> None:
    """Remove and block the buckets that differ from `failed` only in size and cannot start either.

    This is branch and bound: if a group's smallest amounts for its shortest duration are blocked,
    so is the whole group. Otherwise it is halved. `failed` must rank ahead of all candidates, so
    that they respect every planned start that it does. The slots in `keep` are left alone.

    `failed` is a request that the pass has just found blocked.
    """
    terms = failed.terms
    buckets = state.queue.buckets
    if terms.unplaced:
        return  # An external scheduler picks the node, and the buckets do not list node amounts.
    if failed.behind or (failed.gang and (terms.gang_layout or terms.is_placement_sensitive)):
        # A requeued victim (`behind`) takes its rank from its preemptor. And greedy placement may
        # fail for a gang where it succeeds for a larger one.
        return
    requests = state.queue.requests
    family = candidates & (buckets.family == buckets.family[requests[failed.request_id].slot])
    # A request may use the capacity that its own planned start keeps, which the probe cannot.
    planned_slots = [requests[owner].slot for owner in state.planned_starts.by_id]
    family[keep + planned_slots] = False
    kinds = [kind for kind, _ in failed.demand]
    # A FIFO queue of slot arrays. Halving keeps the larger groups near its front.
    groups = [np.flatnonzero(family)]
    for _ in range(PROBES_MAX):
        if not groups or len(groups[0]) < GROUP_MIN:
            return
        slots = groups.pop(0)
        needs = buckets.needs(slots, [state.kinds.column(kind) for kind in kinds])  # (slots, kinds)
        least = needs.min(axis=0)
        smallest = replace(failed, demand=tuple(zip(kinds, least.tolist(), strict=True)))
        blocker = _common_blocker(state, smallest, slots)
        if blocker is not None:
            buckets.block(slots, *blocker)
            candidates[slots] = False
        else:
            # Split along the kind whose amounts differ by the largest factor.
            widest = (needs.max(axis=0) // least).argmax()
            by_amount = slots[needs[:, widest].argsort(kind="stable")]
            groups += np.array_split(by_amount, 2)


def _common_blocker(state: State, smallest: Queued, slots: Column) -> tuple[int, int] | None:
    """Return a status and quota row if `smallest` is blocked for every duration in the slots."""
    buckets = state.queue.buckets
    demand = compile_pending(state, smallest)
    shortest_ms = int(buckets.shortest_ms[slots].min())
    # Budgets and reservations can admit a request without a duration but no request with one.
    durations = []
    if buckets.has_open_ended[slots].any():
        durations.append(0)  # No duration.
    if shortest_ms != NO_DURATION:
        durations.append(shortest_ms)
    plans = loosest_plans(state, smallest)
    blockers = []
    for duration_ms in durations:
        result = try_start(state, replace(smallest, duration_ms=duration_ms), demand, plans)
        if not isinstance(result, Blocked):
            return None
        blockers.append((result.status, result.quota_row))
    # There are one or two blockers. A bucket records only one, so if they differ, record none:
    # the next pass then retries the buckets.
    return blockers[0] if blockers[0] == blockers[-1] else (UNKNOWN, -1)
