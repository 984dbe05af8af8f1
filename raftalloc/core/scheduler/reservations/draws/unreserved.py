"""Split a draw into the kinds that its reservation supplies and the *unreserved* rest.

With the rule `unreserved_kinds`, unreserved kinds come from the fleet, under the reservation's quota. For
example, a request for a GPU and 4 CPUs draws the GPU from a reservation of GPUs, and takes the CPUs from
the same node's free capacity. Without the rule, every kind must be reserved.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pipeline import place
from raftalloc.core.quota.spending import covered_kinds
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.rejections import capacity_rejection
from raftalloc.core.scheduler.reservations.draws import from_reservation
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State


class DrawPlan(NamedTuple):
    """How the members of a request will draw.

    Attributes:
        reserved: The part of a member's demand that the reservation supplies.
        reservation_ids: Each member's reservation within the group.
        unreserved: Each member's placement for the other kinds, or empty if there are none.
    """

    reserved: Demand
    reservation_ids: list[int]
    unreserved: list[Placement]

    def placement(self, state: State, queued: Queued, member: int) -> Placement:
        """Place a member, once the earlier ones have been granted and so have taken their GPUs."""
        queued = replace(queued, reservation_id=self.reservation_ids[member])
        drawn = from_reservation.draw_placement(state, queued, self.reserved)
        if not self.unreserved:
            return drawn
        extra = self.unreserved[member]
        # A part without a node has the node -1. If both have one, it is the same.
        return Placement(
            max(drawn.node, extra.node),
            drawn.suppliers | extra.suppliers,
            drawn.devices or extra.devices,
            end_ms=extra.end_ms,
        )


def split_request(state: State, reserved: Vector, queued: Queued) -> tuple[Queued, Queued | None]:
    """Return the requests for the reserved kinds and for the rest.

    The request stays whole, and the rest is None, unless it has kinds of both sorts and the rule
    `unreserved_kinds` is on.
    """
    kinds = dict(reserved)
    reserved_part = tuple(pair for pair in queued.demand if pair[0] in kinds)
    rest = tuple(pair for pair in queued.demand if pair[0] not in kinds)
    if not (state.rules.unreserved_kinds and reserved_part and rest):
        return queued, None
    return replace(queued, demand=reserved_part), replace(queued, demand=rest)


def largest_amounts(group: Group) -> Vector:
    """Return the most that one node of a reservation has of each kind."""
    return tuple((kind, int(by_node.max())) for kind, by_node in group.amounts.reserved.items())


def check_bypassed_quotas(state: State, payer: str, unreserved: Queued) -> Rejection | None:
    """Reject unreserved kinds that would escape the limits or budgets of the request's own tenant.

    They are charged to `payer`, the reservation's agent type, and so bypass every quota of the
    tenant that is not also above the payer. A request that names no reservation must not bypass the
    quota of its agent type either.
    """
    quotas = state.quotas
    own = quotas.row(unreserved.tenant)
    if not unreserved.reservation_id:
        own = quotas.charged_row(unreserved.agent_type)
    for row in quotas.chain(own):
        if quotas.in_subtree(quotas.charged_row(payer), row):
            break  # This quota and its ancestors are charged anyway.
        spec = quotas.specs.get(row, NO_QUOTA_SPEC)
        if spec.soft:
            continue  # Its limits may be exceeded anyway.
        # A kind is rejected if any limit or budget covers it. A `COST` budget covers all kinds.
        budgeted = [budget.kind for budget in spec.budgets + spec.workflow_budgets]
        limited = [state.kinds.names[column] for column in quotas.effective_limits(row)]
        limited += dict(spec.borrowing + spec.agent_limits)
        covered = [kind for each in (*limited, *budgeted) for kind in covered_kinds(state, each)]
        for kind, _ in unreserved.demand:
            if any(state.kinds.counts_against(kind, each) for each in covered) or COST in budgeted:
                return Rejection(rejections.UNSATISFIABLE, "reservation", kind)
    return None


def place_unreserved(
    state: State, queued: Queued, plan: DrawPlan, extra: Demand
) -> DrawPlan | Rejection:
    """Add the unreserved kinds to a plan whose nodes are chosen, if they are free until the window closes."""
    capacity = FreeCapacity(state).copy()
    # The unreserved kinds must not delay the planned starts of pending requests.
    capacity.planned_starts = ProtectedStarts(state, queued)
    if plan.reserved.node_parts:  # The node is already chosen, so drop the rules that choose one.
        extra = replace(extra, spec=replace(extra.spec, spread=(), affinity=()), throttleable=False)
    placements = []
    for reservation_id in work.counted(plan.reservation_ids):
        booking = state.reservations.by_id[reservation_id].event
        nodes = None  # A mask of the allowed fleet rows, or None for any.
        if plan.reserved.node_parts:
            nodes = np.arange(len(capacity.free)) == state.fleet.row(booking.node_id)
        placement = place(state, capacity, extra, booking.end_ms, nodes)
        if placement is None:
            return capacity_rejection(state, extra, len(plan.reservation_ids), nodes)
        capacity.take(extra, placement)
        placements.append(placement)
    return plan._replace(unreserved=placements)
