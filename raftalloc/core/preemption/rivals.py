"""Choose the requests that search before one that has found victims (the rule `ordered_searches`)."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.events import Event
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State

FAILURES_MAX: Final = 16
"""Maximum failed searches by the rivals of a request's own shape, and likewise by the others."""


class Rivals:
    """The buckets that go before one that searches. They get one turn for all of its requests."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._have_searched = False

    def search_first(
        self, pending: PendingRequest, search: Callable[[PendingRequest, Rivals], Iterator[Event]]
    ) -> Iterator[Event]:
        """Let them search in order. `search` takes a bucket's head, and the rivals of that."""
        if self._have_searched:
            return
        self._have_searched = True
        state = self._state
        shapes = state.queue.buckets.shape
        # Two counts, so that a queue for something else cannot use up the turns.
        failures: Counter[bool] = Counter()
        for rival in work.counted(_heads_ahead(state, pending), 3):
            is_alike = shapes.item(rival.slot) == shapes.item(pending.slot)
            if failures[is_alike] < FAILURES_MAX:
                yield from search(rival, self)
                failures[is_alike] += rival.queued.request_id not in state.planned_starts.claims


def _heads_ahead(state: State, pending: PendingRequest) -> list[PendingRequest]:
    """Return the heads of the buckets that go before a request's own, in queue order.

    A higher priority goes first under every order, since it would otherwise preempt the winner next.
    """
    buckets = state.queue.buckets
    selected = buckets.plannable_slots() & (buckets.priority >= pending.queued.priority)
    selected[pending.slot] = True
    slots = ranking.sort_slots(state, selected, buckets.head)
    slots = slots[np.lexsort((-buckets.subpriority[slots], -buckets.priority[slots]))]
    ahead = slots[: (slots == pending.slot).argmax()]
    return [state.queue.requests[head] for head in buckets.head[ahead].tolist()]
