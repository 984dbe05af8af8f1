"""Total the pending work without sorting the queue."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.core import work
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.core.state.root import State


@dataclass(slots=True)
class Backlog:
    """The members of one agent type and priority that have not started, and their total demand."""

    agent_type: str
    priority: int
    members: int = 0
    demand: dict[str, int] = field(default_factory=dict)


def sum_backlog(
    state: State, view: TenantView | None = None, excluded_workflow: str = ""
) -> Iterator[Backlog]:
    """Return the totals in order of agent type and priority. O(pending)."""
    totals: dict[tuple[str, int], Backlog] = {}
    for pending in work.counted(state.queue.requests.values(), 3):
        queued = pending.queued
        members = pending.remaining
        if view is not None and not view.sees_request(queued):
            continue
        if excluded_workflow and queued.workflow_id == excluded_workflow:
            continue
        key = (queued.agent_type, queued.priority)
        total = totals.get(key) or totals.setdefault(key, Backlog(*key))
        total.members += members
        for kind, amount in queued.total(members):
            total.demand[kind] = min(total.demand.get(kind, 0) + amount, FLEET_AMOUNT_MAX)
    return work.counted((totals[key] for key in sorted(totals)), 5)
