"""Handle `Prioritize`: change the priority of a pending request, which keeps its ID and its age."""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision, not_pending_rejection
from raftalloc.core.model.commands import Origin, Prioritize
from raftalloc.core.model.events import Aged, Prioritized, PromiseDropped
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.preemption.review import release_victims
from raftalloc.core.state.root import State


def prioritize(state: State, command: Prioritize, origin: Origin) -> Decision:
    """Change a request's priority. The server has checked the caller's right to it."""
    request_id = command.request_id
    pending = state.queue.requests.get(request_id)
    if pending is None:
        return not_pending_rejection(state, request_id)
    queued = pending.queued
    if command.priority == queued.priority:
        return Outcome(DONE, request_id)
    is_lowered = command.priority < queued.priority
    # A plan was made for the old rank. Victims that are already leaving still serve a higher one.
    keeps_claim = state.has_firm_claim(request_id) and not is_lowered
    if request_id in state.planned_starts.by_id and not keeps_claim:
        yield PromiseDropped(request_id)
        yield from release_victims(state, request_id)
    if is_lowered and pending.level:
        yield Aged(request_id, 0)  # An overdue request would still go first.
    yield Prioritized(
        request_id, command.priority, origin.principal, queued.agent_id, queued.workflow_id
    )
    yield from _move_overdue_rank_to_head(state, pending.slot)
    return Outcome(DONE, request_id)


def _move_overdue_rank_to_head(state: State, slot: int) -> Iterator[Aged]:
    """A bucket ranks by its head, so an overdue request behind it would wait in vain."""
    requests = state.queue.requests
    head_id, *later_ids = state.queue.buckets.at(slot).requests
    for request_id in work.counted(later_ids, 1):
        if level := requests[request_id].level:
            yield Aged(request_id, 0)
            if not requests[head_id].level:
                yield Aged(head_id, level)
