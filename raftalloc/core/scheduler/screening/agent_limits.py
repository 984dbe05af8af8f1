"""Remember the buckets that wait at their agent's own limit.

A release wakes every bucket that its quota blocks. If a thousand agents each wait at their own limit, it
helps only one of them, and the others need no new screen.
"""

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.root import State


def record_blocked(state: State, slots: Column) -> None:
    """Note that per-agent limits of the recorded quota block these buckets, for any duration."""
    buckets = state.queue.buckets
    buckets.agent_version[slots] = state.quotas.agent_usage.versions[buckets.agent_cell[slots]]


def still_blocked(state: State) -> SlotMask:
    """Select the recorded buckets whose agents' usage and limits have not changed since."""
    buckets = state.queue.buckets
    work.spend(5 + len(buckets.status) // 200)
    if state.freed.everything:  # The quota tree or the tenants may have changed.
        buckets.agent_version[:] = 0
    versions = state.quotas.agent_usage.versions.take(buckets.agent_cell)
    slots: SlotMask = buckets.agent_version == versions
    return slots
