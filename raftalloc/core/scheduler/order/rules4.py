"""Find the claims behind a bucket's blocked head without the rule `claims_in_any_order`."""

from collections.abc import Collection

from raftalloc.core.model.events import Queued
from raftalloc.core.state.root import State


class ClaimsByArrival:
    """Assumes that the claims of a bucket come due in arrival order. See `cursors._ClaimsByTurn`."""

    def may_precede(self, state: State, head: Queued) -> Collection[int]:
        claims = state.planned_starts.claims
        return () if head.request_id in claims else claims

    def never_skipped(self, _state: State) -> Collection[int]:
        return ()
