"""Share the costly checks between the steps of one turn in the admission pass."""

from raftalloc.core.model.events import Queued
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.scheduler.backfill.planning import Planner
from raftalloc.core.scheduler.feasibility import Blocked, compile_pending, try_start
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State


class Turn:
    """The turn of one pending request, which may give it to another. Valid only while the state is unchanged.

    Attributes:
        owner: The request whose turn it is.
        planner: Plans the starts that a grant in this turn would overtake.
    """

    def __init__(self, state: State, owner: PendingRequest) -> None:
        self._state = state
        self._results: dict[int, list[Placement] | Blocked] = {}
        self.owner = owner
        self.planner = Planner(state, owner.queued)

    def try_start(self, queued: Queued) -> list[Placement] | Blocked:
        """Return `feasibility.try_start` for a pending request, computed at most once."""
        if queued.request_id not in self._results:
            demand = compile_pending(self._state, queued)
            self._results[queued.request_id] = try_start(self._state, queued, demand)
        return self._results[queued.request_id]
