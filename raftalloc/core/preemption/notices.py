"""Build the events that announce, renew and cancel a preemption.

A victim's notice (`Preempting`) names its deadline and its preemptor, as a number that gives the cause:

    positive  the ID of a request, reservation, migration's claim or pool eviction
    0         a quota over its limits
    negative  an exhausted budget (`over_budget.budget_preemptor_id`), or a constant such as `FOR_NODE`
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.model.events import Event, Preempting, Spared
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.state.root import State

SEARCH_INTERVAL_MS = 15_000
"""Minimum delay before a victim search is repeated."""


def build_preempting_event(
    state: State, row: int, preemptor: int, deadline_ms: int, quota: str = ""
) -> Preempting:
    """Build a victim's notice. `quota` names the borrowing or overrun quota, if any."""
    allocation_id = state.allocations.get(row, "id")
    return Preempting(
        allocation_id, preemptor, deadline_ms, *_agent_workflow_node(state, row), quota
    )


def build_spared_event(state: State, allocation_id: int) -> Spared:
    """Build the event that cancels an allocation's preemption."""
    return Spared(allocation_id, *_agent_workflow_node(state, state.allocations.row(allocation_id)))


def awaits_release(state: State, row: int) -> bool:
    """Return whether a victim keeps running past its deadline, until its owner releases it."""
    # The `wish` column refers to the request's saved terms, or is 0 if there are none.
    saved_id = state.allocations.get(row, "wish")
    if not saved_id:
        return False
    return decode_saved_request(state.strings.text(saved_id)).terms.await_release


def renew_notice(state: State, row: int) -> Iterator[Event]:
    """Postpone the passed deadline of a victim that awaits release, and its preemptor's claim.

    The claim starts at its victims' deadline, so both move together.
    """
    preemptor = state.allocations.get(row, "preemptor")
    # The lower bound keeps a short or zero grace period from renewing the notice continually.
    deadline_ms = max(state.grace_end_ms, state.now_ms + SEARCH_INTERVAL_MS)
    if preemptor in state.planned_starts.claims:
        claim = state.planned_starts.by_id[preemptor].event
        if claim.start_ms <= state.now_ms:
            delay_ms = deadline_ms - claim.start_ms
            end_ms = claim.end_ms + delay_ms if claim.end_ms else 0  # 0 means no end.
            yield replace(claim, start_ms=deadline_ms, end_ms=end_ms)
        else:  # Another of its victims has postponed it.
            deadline_ms = claim.start_ms
    yield build_preempting_event(state, row, preemptor, deadline_ms)


def _agent_workflow_node(state: State, row: int) -> tuple[str, str, str]:
    """Return an allocation's agent, workflow and node IDs."""
    allocations = state.allocations
    names = state.strings
    node = state.allocations.get(row, "node")
    agent = allocations.get(row, "agent")
    workflow = allocations.get(row, "workflow")
    node_id = state.fleet.ids[node] if node >= 0 else ""
    return names.text(agent), names.text(workflow), node_id
