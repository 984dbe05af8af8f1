"""Rank a requeued victim no earlier than its pending preemptor, or it would take back what it has freed."""

from collections.abc import Callable

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.state.root import State


def ranked_as(state: State, queued: Queued, precedes: Callable[[Queued, Queued], bool]) -> Queued:
    """Return the request whose keys rank this one: the last among itself and its preemptors.

    `precedes` compares every key but arrival. A victim keeps its own arrival, which is the later one.
    """
    last = queued
    while preemptor := state.queue.requests.get(queued.behind):
        work.spend(3)
        queued = preemptor.queued
        if precedes(last, queued):
            last = queued
    return last


def follows_preemptor(state: State, request_id: int) -> bool:
    """Return whether a pending request is a requeued victim whose preemptor is still pending."""
    requests = state.queue.requests
    return requests[request_id].queued.behind in requests
