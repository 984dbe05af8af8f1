"""Apply the start and the end of recovery mode."""

import numpy as np

from raftalloc.core.evolve import invalidation
from raftalloc.core.evolve.reservations import extend_idle_timers
from raftalloc.core.model.cluster.recovery import (
    FAILED_INDEXES_MAX,
    RecoveryState,
    SchedulingPaused,
    SchedulingResumed,
)
from raftalloc.core.state.root import State


def apply_paused(state: State, event: SchedulingPaused) -> None:
    """Begin a pause. A further failure during a pause does not move its start."""
    before = state.recovery
    failed = before.failed_indexes + ((event.failed_index,) if event.failed_index else ())
    state.recovery = RecoveryState(
        before.paused_index or state.index,
        before.paused_ms if before.paused_index else state.now_ms,
        failed[-FAILED_INDEXES_MAX:],
    )


def apply_resumed(state: State, event: SchedulingResumed) -> None:
    """End the pause, and compensate for it as for an outage."""
    state.recovery = RecoveryState(failed_indexes=state.recovery.failed_indexes)
    _extend_leases(state, event.gap_ms)
    state.sessions.extend_retention(event.gap_ms, state.now_ms)
    extend_idle_timers(state, event.gap_ms)
    invalidation.on_resumed(state)


def _extend_leases(state: State, gap_ms: int) -> None:
    """Add no more than a renewal would, since renewals and new leaders extended some already."""
    rows = state.allocations.live_rows()
    columns = state.allocations.table.columns
    rows = rows[columns["expires_ms"][rows] > 0]
    state.allocations.table.before_write(rows)
    expires = columns["expires_ms"][rows]
    ends = columns["ends_ms"][rows]
    extended = np.clip(state.now_ms + columns["lease_ttl_ms"][rows], expires, expires + gap_ms)
    columns["expires_ms"][rows] = np.where(ends > 0, np.minimum(extended, ends), extended)
    state.allocations.deadline_index.refresh(rows)
