"""Tell `settle` when the notices of drains may be out of date (see `decide.drain_notices`)."""

from typing import Final

from raftalloc.core.model import events
from raftalloc.core.model.cluster.recovery import SchedulingResumed
from raftalloc.core.model.events.preemption import FOR_NODE
from raftalloc.core.model.fleet.pools import PoolEviction
from raftalloc.core.state.root import State

CAUSES: Final = dict.fromkeys(
    (
        events.LeaderTook,
        events.Migrating,
        events.NodeStateChanged,
        events.QueueSet,
        events.Resized,
        events.RulesSwitched,
        events.Spared,
        events.Stayed,
        PoolEviction,
        SchedulingResumed,
    )
)
"""The events that can change which allocations must leave, or when. So can a moved end."""


def on_entry(state: State, previous_ms: int) -> None:
    """Request a review if the grace period before a deadline has just begun."""
    state.freed.needs_drain_review = any(
        previous_ms < state.grace_start_ms(deadline_ms) <= state.now_ms
        for deadline_ms in state.eviction_deadlines()
    )


def on_change(state: State) -> None:
    """Request a review if any notice could be due or withdrawn."""
    may_have_deadline = state.fleet.timed_drains or state.pools.evictions
    if state.rules.drain_notices and (may_have_deadline or FOR_NODE in state.allocations.victims):
        state.freed.needs_drain_review = True
