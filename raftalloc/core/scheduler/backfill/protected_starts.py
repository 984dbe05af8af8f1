"""Select the plans that a request must not delay: those that `PlanKind` does not let it pass.

Without the rule `firm_claims`, only rank counts. A claim of its own then gives a request no precedence over
other requests' plans, and neither does `precedence.may_pass`.
"""

from collections.abc import Sequence

from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.backfill.planned_quota import plans_under
from raftalloc.core.scheduler.backfill.precedence import may_pass, yields_capacity
from raftalloc.core.scheduler.backfill.spare_access import may_use_spare_kinds, without_spare_kinds
from raftalloc.core.scheduler.backfill.withheld_cards import awaits_former_holder
from raftalloc.core.scheduler.order.classes import outranks_wait
from raftalloc.core.scheduler.order.pairs import QueueRank
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State


def planned_starts_ahead(state: State, queued: Queued) -> tuple[PlannedStart, ...]:
    """Return the plans of higher-ranked requests and of all other preemptors."""
    ahead = ProtectedStarts(state, queued)
    return tuple(filter(ahead.includes, state.planned_starts.by_id.values()))


class ProtectedStarts:
    """The plans that a request must not delay, looked up lazily by node.

    `extra_starts` adds plans, or replaces those of the same requests. The plan of the request
    `ignored_id` is left out. The state must not change during use.
    """

    def __init__(
        self,
        state: State,
        queued: Queued,
        extra_starts: tuple[PlannedStart, ...] = (),
        ignored_id: int = 0,
    ) -> None:
        self._state = state
        self._queued = queued
        self._extra_starts = extra_starts
        self._ignored_id = ignored_id
        # Computed on first use, because many requests meet no plan.
        self._rank: QueueRank | None = None
        self._is_ahead_by_owner: dict[int, bool] = {}
        self._by_node: dict[str, list[PlannedStart]] = {}

    def on_supplier(self, node_id: str) -> Sequence[PlannedStart]:
        """Return the protected starts that use a node or provider."""
        protected = self._by_node.get(node_id)
        if protected is None:
            protected = list(filter(self.includes_capacity, self._plans_on(node_id)))
            if protected and not self._state.fleet.is_node[self._state.fleet.row(node_id)]:
                protected = list(map(self._binding_part, protected))
            protected += self._wait_holds_on(node_id)
            self._by_node[node_id] = protected
        return protected

    def possible_on_supplier(self, node_id: str) -> Sequence[PlannedStart]:
        """Return `on_supplier` as if the request ranked behind every other."""
        return self._plans_on(node_id) + self._wait_holds_on(node_id)

    def _plans_on(self, node_id: str) -> list[PlannedStart]:
        extra = [plan for plan in self._extra_starts if node_id in plan.amounts]
        return [*self._state.planned_starts.on_supplier(node_id), *extra]

    def _binding_part(self, plan: PlannedStart) -> PlannedStart:
        """Return a plan without the spare kinds that the request may use."""
        if may_use_spare_kinds(self._state, self._queued, plan):
            return without_spare_kinds(plan)
        return plan

    def _wait_holds_on(self, node_id: str) -> list[PlannedStart]:
        """Return what a supplier keeps for the migrations and reservations that go first."""
        state = self._state
        queued = self._queued
        if not state.waits.holds or queued.request_id in state.planned_starts.claims:
            return []
        holds = state.waits.holds
        return [
            holds[wait.owner_id]
            for wait in state.waits.on_supplier(node_id)
            if not holds[wait.owner_id].kind.yields_to_rank
            or not outranks_wait(state, queued, wait.priority)
        ]

    def without_claims(self, quota_row: int = -1) -> list[PlannedStart]:
        """Return the protected starts whose quota and topology rules must be respected too.

        Claims are left out, because the quota and topology checks count them separately. So are the
        plans that the request `may_pass`, and those outside `quota_row` if it is given.
        """
        state = self._state
        plans = [*state.planned_starts.by_id.values(), *self._extra_starts]
        if quota_row >= 0:
            plans = plans_under(state, plans, quota_row)
        return [
            self._binding_part(plan)
            for plan in plans
            if not plan.kind.is_claim
            and self.includes(plan)
            and not may_pass(state, self._queued, plan)
        ]

    def includes_capacity(self, plan: PlannedStart) -> bool:
        """Return whether the request must leave this plan its capacity, and not only its quota."""
        return self.includes(plan) and not yields_capacity(self._state, plan, self._queued.priority)

    def includes(self, plan: PlannedStart) -> bool:
        """Return whether the request must respect this plan."""
        request_id = plan.event.request_id
        for extra in self._extra_starts:
            if extra.event.request_id == request_id and extra is not plan:
                return False  # A newer plan replaces it.
        if request_id in (self._queued.request_id, self._ignored_id):
            return False
        terms = self._queued.terms
        if terms.former_grants and awaits_former_holder(self._state, plan, terms):
            return False
        if not plan.kind.yields_to_rank:
            return True
        if self._state.rules.firm_claims:
            if self._queued.request_id in self._state.planned_starts.claims:
                return False
            if plan.kind.yields_to_evictors and may_pass(self._state, self._queued, plan):
                return False
        return self._is_behind(request_id)

    def _is_behind(self, request_id: int) -> bool:
        if request_id not in self._is_ahead_by_owner:
            self._rank = self._rank or QueueRank(self._state, self._queued)
            owner = self._state.queue.requests[request_id]
            self._is_ahead_by_owner[request_id] = self._rank.is_behind(owner)
        return self._is_ahead_by_owner[request_id]
