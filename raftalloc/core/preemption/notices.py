"""Build the events that announce and cancel a preemption."""

from __future__ import annotations

from raftalloc.core.model.events import Preempting, Spared
from raftalloc.core.state.root import State

SEARCH_INTERVAL_MS = 15_000
"""Delay before a victim search is repeated."""


def build_preempting_event(
    state: State, row: int, preemptor: int, deadline_ms: int, quota: str = ""
) -> Preempting:
    """Build a victim's notice. `quota` names the borrowing or overrun quota, if any."""
    allocation_id = state.allocations.get(row, "id")
    return Preempting(allocation_id, preemptor, deadline_ms, *_event_ids(state, row), quota)


def build_spared_event(state: State, allocation_id: int) -> Spared:
    """Build the event that cancels an allocation's preemption."""
    return Spared(allocation_id, *_event_ids(state, state.allocations.row(allocation_id)))


def _event_ids(state: State, row: int) -> tuple[str, str, str]:
    """Return an allocation's agent, workflow and node IDs."""
    allocations, names, node = state.allocations, state.strings, state.allocations.get(row, "node")
    agent, workflow = allocations.get(row, "agent"), allocations.get(row, "workflow")
    return names.text(agent), names.text(workflow), state.fleet.ids[node] if node >= 0 else ""
