"""Keep a request waiting for burst time, whether or not the replica restarted.

A quota may exceed its limit for a while, which uses up its burst time. This module runs only
without the rule `full_burst_refill`. With that rule, exhausted burst time must refill completely
anyway.

Burst time refills with the clock, but releases 0.1.0 and 0.2.0 retried a blocked request only after a
release in its quota or a full refill. Only the cached blocker of its queue bucket recorded that wait,
and snapshots omit it. This module derives the blocker from the stored state at the start of each log
entry, so that every replica has it.

A bucket's blocker is `(QUOTA, quota row)` to wait for that quota, or `(UNKNOWN, -1)` to be tried in the
next admission pass.

For example, a quota exhausts its burst time and a request waits. A second later, a second of burst time
may be enough to start it. A replica that kept running does not retry it, so a restored one must not.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import DURATION_ENDED, LEASE_EXPIRED, PREEMPTED
from raftalloc.core.quota import burst
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    exceeded_limits,
    known_options,
    required_members,
    try_start,
)
from raftalloc.core.scheduler.screening.rules3 import retry_candidates
from raftalloc.core.state.queue.buckets import QUOTA, UNKNOWN
from raftalloc.core.state.root import State


def restore_blockers(state: State) -> None:
    """Block each bucket that could start now only on partly refilled burst time.

    Such a bucket cannot have been retried since the refill, or it would have started.
    """
    quotas = state.quotas
    buckets = state.queue.buckets
    # The quota rows whose burst time is refilling. `full_ms` is when it will be complete.
    refilling = [
        row
        for row, record in quotas.bursts.items()
        if record.full_ms and not _is_retry_due(state, row)
    ]
    if not refilling:
        return
    blockers: dict[int, tuple[int, int]] = {}
    for bucket in work.counted(buckets.by_key.values(), 20):
        queued = state.queue.requests[bucket.head].queued
        # Examine the first option whose kinds are registered.
        _, demand = next(known_options(state, queued))
        exceeded = exceeded_limits(state, queued, demand, required_members(state, queued))
        limit = next((shortfall for shortfall in exceeded if shortfall.row in refilling), None)
        if limit:
            result = try_start(state, queued, demand)
            # Hold the bucket back only if its primary demand would start. `result` lists the placements.
            # Otherwise, leave the decision to the admission pass.
            is_waiting = not isinstance(result, Blocked) and not result[0].alternative
            blockers[bucket.slot] = (QUOTA, limit.row) if is_waiting else (UNKNOWN, -1)
    if not blockers:
        return
    # `state.freed` differs between replicas: a restored one retries everything. Turn it into a mark on
    # each bucket that it would retry, and then overwrite the marks of the buckets found above.
    buckets.block(np.flatnonzero(retry_candidates(state)), UNKNOWN, -1)
    state.freed.retry_unknown_only()
    for slot, blocker in blockers.items():
        buckets.block(slot, *blocker)


def _is_retry_due(state: State, row: int) -> bool:
    """Return whether the previous entry's last command may have ended a burst.

    The retry that follows then came after the clock had advanced. If a timer or an earlier release in
    the entry ended the burst, the retry came at once and found no burst time.
    """
    previous_ms = state.freed.previous_entry_ms
    # Only burst time that has risen from zero since the previous entry is in question.
    if row not in burst.refilled_since(state, previous_ms):
        return False
    # Why each allocation that ended at the previous entry's time did so, in order.
    reasons = state.allocations.tombstones.reasons_at(previous_ms)
    if reasons[-1:] == [PREEMPTED] and not state.queue.settings.grace_ms:
        return True  # Without a grace period, a victim can end in the entry's final `settle`.
    by_timer = bool(reasons) and reasons[-1] in (DURATION_ENDED, LEASE_EXPIRED, PREEMPTED)
    # Several allocations ended and the quota has none left, so assume that it was back within its
    # limit before the last of them.
    by_earlier_release = len(reasons) > 1 and not state.quotas.allocations[row]
    return not (by_timer or by_earlier_release)
