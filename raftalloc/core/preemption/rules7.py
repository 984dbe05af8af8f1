"""Give only higher priorities the first pick of victims. The rule `ordered_searches` replaces this."""

from collections.abc import Callable, Iterator

import numpy as np

from raftalloc.core.model.events import Event
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State

RIVALS_MAX = 16


class HigherPriorities:
    """The predecessor of `rivals.Rivals`. Each rival yields to its own rivals in turn."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._searched: dict[int, None] = {}

    def search_first(
        self,
        pending: PendingRequest,
        search: Callable[[PendingRequest, HigherPriorities], Iterator[Event]],
    ) -> Iterator[Event]:
        for rival in self._heads_above(pending):
            # Rivals rank strictly higher, so the recursion ends.
            if rival.queued.request_id not in self._searched:
                yield from search(rival, HigherPriorities(self._state))
            if self._state.rules.prompted_searches:
                # Each claim wakes the rivals, but they need only one turn for the whole bucket.
                self._searched[rival.queued.request_id] = None

    def _heads_above(self, pending: PendingRequest) -> list[PendingRequest]:
        """Return the heads of the buckets with a higher priority, highest and oldest first."""
        queue = self._state.queue
        buckets = queue.buckets
        slots = np.flatnonzero(buckets.plannable_slots() & buckets.above(pending.queued))
        # `np.lexsort` sorts by its last key first.
        # `candidate` is the ID of the bucket's next request to try, and a lower ID is older.
        keys = buckets.candidate[slots], -buckets.subpriority[slots], -buckets.priority[slots]
        slots = slots[np.lexsort(keys)]
        return [queue.requests[buckets.at(slot).head] for slot in slots[:RIVALS_MAX].tolist()]
