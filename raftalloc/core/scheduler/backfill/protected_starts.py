"""Select the plans that a request must not delay."""

from __future__ import annotations

from collections.abc import Sequence

from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.backfill.precedence import may_pass
from raftalloc.core.scheduler.order.ranking import QueueRank, outranks_wait
from raftalloc.core.state.queue.planned_starts import PlannedStart
from raftalloc.core.state.root import State


def planned_starts_ahead(state: State, queued: Queued) -> tuple[PlannedStart, ...]:
    """Return the planned starts of higher-ranked requests and of all other preemptors."""
    ahead = ProtectedStarts(state, queued)
    return tuple(
        planned for planned in state.planned_starts.by_id.values() if ahead.includes(planned)
    )


class ProtectedStarts:
    """The planned starts that a request must not delay, looked up lazily by node.

    `extra_starts` adds plans, or replaces those of the same requests. The state must not change
    during use.
    """

    def __init__(
        self, state: State, queued: Queued, extra_starts: tuple[PlannedStart, ...] = ()
    ) -> None:
        self._state = state
        self._queued = queued
        self._extra_starts = extra_starts
        self._rank: QueueRank | None = None
        self._by_node: dict[str, list[PlannedStart]] = {}

    def on_supplier(self, node_id: str) -> Sequence[PlannedStart]:
        """Return the protected starts that use a node or provider."""
        found = self._by_node.get(node_id)
        if found is None:
            on_node = list(self._state.planned_starts.on_supplier(node_id))
            on_node += [planned for planned in self._extra_starts if node_id in planned.amounts]
            found = self._by_node[node_id] = [each for each in on_node if self.includes(each)]
            found += self._holds_on(node_id)
        return found

    def _holds_on(self, node_id: str) -> list[PlannedStart]:
        state = self._state
        queued = self._queued
        if not state.waits.holds or queued.request_id in state.planned_starts.claims:
            return []
        return [
            state.waits.holds[wait.owner_id]
            for wait in state.waits.on_supplier(node_id)
            if wait.claim_id or not outranks_wait(state, queued, wait.priority)
        ]

    def without_claims(self) -> list[PlannedStart]:
        """Return the protected starts whose quota and topology rules must be respected too."""
        state = self._state
        return [
            planned
            for planned in (*state.planned_starts.by_id.values(), *self._extra_starts)
            if not planned.is_claim
            and self.includes(planned)
            and not may_pass(state, self._queued, planned)
        ]

    def includes(self, planned: PlannedStart) -> bool:
        """Return whether the request must respect this planned start."""
        request_id = planned.event.request_id
        for extra in self._extra_starts:
            if extra.event.request_id == request_id and extra is not planned:
                return False
        if request_id == self._queued.request_id or planned.is_claim:
            return request_id != self._queued.request_id
        if self._state.rules.firm_claims:
            has_claim = self._queued.request_id in self._state.planned_starts.claims
            if has_claim or (
                planned.is_overdue_hold and may_pass(self._state, self._queued, planned)
            ):
                return False
        if self._rank is None:
            self._rank = QueueRank(self._state, self._queued)
        return self._rank.is_behind(self._state.queue.requests[request_id])
