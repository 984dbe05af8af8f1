"""Name the plan that blocks a request which would otherwise fit, for rejections and `explain`.

Adding a plan only takes resources away, so bisection finds the shortest prefix of the plans that
blocks the request. The last plan of that prefix is reported. For example, 4 CPUs are free, and
three plans keep 1, 2 and 1 of them. A request for 2 is told about the second plan.

Without the rule `recorded_blockers`, no plan is named.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.quota.checks import Shortfall
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.feasibility import Blocked, try_around
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

KEPT_FOR_WAIT = Rejection(rejections.NO_CAPACITY, "priority")
"""The capacity is kept for a capacity wait.

It is not named, because it may be another tenant's. The second argument is the field to blame.
"""


@dataclass(frozen=True, slots=True)
class _Prefix:
    """A view of the protected plans up to index `last`, without the holds of capacity waits.

    It copies nothing, because a burst of preemptions can leave a claim on every node.
    """

    protected: ProtectedStarts
    positions: Mapping[int, int]
    """Each plan's index, by request ID."""
    last: int
    """The index of the last plan in the view."""

    def includes(self, plan: PlannedStart) -> bool:
        return not plan.kind.is_wait and self.positions[plan.event.request_id] <= self.last

    def on_supplier(self, node_id: str) -> Sequence[PlannedStart]:
        return list(filter(self.includes, self.protected.on_supplier(node_id)))

    def possible_on_supplier(self, node_id: str) -> Sequence[PlannedStart]:
        return self.protected.possible_on_supplier(node_id)


def check_held(
    state: State, queued: Queued, demand: Demand, extra_starts: tuple[PlannedStart, ...] = ()
) -> Rejection | None:
    """Return a rejection if only plans stop a request that `try_start` has blocked.

    `extra_starts` are plans to count in addition to those in the state.
    """
    if not state.rules.recorded_blockers or not (state.has_plans or extra_starts):
        return None
    if isinstance(try_around(state, FreeCapacity(state), queued, demand, plans=()), Blocked):
        return None  # It would not fit even if it could ignore the plans.
    protected = ProtectedStarts(state, queued, extra_starts)
    plans = list(filter(protected.includes, (*state.planned_starts.by_id.values(), *extra_starts)))
    positions = {plan.event.request_id: index for index, plan in enumerate(plans)}
    # All of `plans` keep capacity. Those below must be passed to the quota and topology checks too,
    # which count claims by themselves.
    quota_plans = protected.without_claims()

    blockers: dict[int, Blocked | None] = {}

    def blocker_through(last: int) -> Blocked | None:
        """Try the request around only the plans up to index `last`."""
        capacity = FreeCapacity(state)
        capacity.planned_starts = prefix = _Prefix(protected, positions, last)
        included = list(filter(prefix.includes, quota_plans))
        result = try_around(state, capacity, queued, demand, included)
        blockers[last] = result if isinstance(result, Blocked) else None
        return blockers[last]

    # The first index at which the request is blocked, or `len(plans)` if there is none.
    last = bisect_left(range(len(plans)), True, key=lambda index: bool(blocker_through(index)))
    blocker = blockers.get(last) or blocker_through(last)
    if blocker is None:
        # No request's plan is in the way, which leaves the holds of capacity waits.
        return KEPT_FOR_WAIT if state.waits.holds else None
    # `held_for` is set if a plan keeps the quota headroom, rather than the capacity.
    rule = blocker.shortfall if blocker.held_for else None
    return held_rejection(state, plans[last], rule)


def held_rejection(state: State, plan: PlannedStart, rule: Shortfall | None = None) -> Rejection:
    """Build the rejection for capacity that a plan needs, or for headroom under a quota rule."""
    event = plan.event
    field = rejections.HELD_FOR
    numbers: tuple[tuple[str, int], ...] = (("request", event.request_id),)
    if plan.kind.yields_before_start and event.start_ms > state.now_ms:
        # A shorter request could still run before the plan starts, so blame the duration. A claim
        # bars even that use.
        field = "duration_ms"
        numbers += (("starts_in_ms", event.start_ms - state.now_ms),)
    if rule is None:
        return Rejection(rejections.NO_CAPACITY, field, "", numbers)
    return Rejection(rejections.QUOTA_EXCEEDED, field, state.quotas.names[rule.row], numbers)
