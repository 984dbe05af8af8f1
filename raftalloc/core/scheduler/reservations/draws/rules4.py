"""Handle the unreserved kinds of a draw without the rule `ordinary_draws`.

They must be free now and until the window closes. A draw that waits for them gets no plan and no victims.
"""

from collections.abc import Container
from dataclasses import replace

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.feasibility import compile_pending
from raftalloc.core.scheduler.model_choices import split_by_model
from raftalloc.core.scheduler.reservations.draws import from_reservation
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan, place_unreserved
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import Group, Reservation
from raftalloc.core.state.root import State

HAS_FLEET_PARTS = False
FOLLOWS_WINDOWS = False


def needs_fleet(_state: State, _queued: Queued) -> bool:
    return False


def drawn_kinds(state: State, _reserved: Container[str]) -> Container[str]:
    return state.kinds.names


def has_claim(_state: State, _queued: Queued) -> bool:
    return False


def unreserved_end_ms(_state: State, _row: int) -> int:
    return FOREVER_MS


def add_unreserved(
    state: State, group: Group, queued: Queued, plan: DrawPlan, parts: tuple[Queued, Queued]
) -> DrawPlan | Rejection:
    """Complete a plan of the reserved kinds. `parts` are the requests for those and for the rest."""
    reserved_request, unreserved_request = parts
    reserved, ids, _ = plan
    unreserved = compile_pending(state, unreserved_request)
    if len(group.by_id) > 1 and reserved.node_parts and unreserved.node_parts:
        # Prefer the reserved nodes that also have room for the unreserved kinds.
        roomier_ids = from_reservation.plan_reserved(
            state, group, reserved_request, reserved, _room(state, unreserved)
        )
        ids = ids if isinstance(roomier_ids, Rejection) else roomier_ids
    payer = group.first.event.agent_type
    choices = split_by_model(state, replace(unreserved_request, agent_type=payer), unreserved)
    failures = []
    for extra in [choice for _, choice in choices] or [unreserved]:
        rejection = _check_quota(state, group.first, queued, extra)
        result = rejection or place_unreserved(state, queued, DrawPlan(reserved, ids, []), extra)
        if isinstance(result, DrawPlan):
            return result
        failures.append(result)
    return next((each for each in failures if each.code == rejections.QUOTA_EXCEEDED), failures[0])


def _room(state: State, demand: Demand) -> Column:
    """Count the members whose node amounts are free on each fleet row."""
    by_kind = state.fleet.matrix.free[:, demand.node_kinds] // demand.node_amounts
    room: Column = by_kind.min(axis=1)
    return room


def _check_quota(
    state: State, reservation: Reservation, queued: Queued, extra: Demand
) -> Rejection | None:
    """Check the payer's limits for the unreserved kinds (`extra`), then counts and budgets for all.

    The charge has no priority, which rules out a burst above a limit: nothing could end a draw's
    burst.
    """
    booking = reservation.event
    count = queued.count
    charge = checks.Charge(
        queued.agent_type, queued.agent_id, extra.parts, count, booking.end_ms, tenant=queued.tenant
    )
    chain = list(state.quotas.chain(state.quotas.row(booking.agent_type)))
    shortfall = next(checks.exceeded_rules(state, charge, chain, checks.AMOUNT_RULES), None)
    if shortfall is not None:
        return checks.to_rejection(state, shortfall)
    whole = compile_pending(state, queued)
    return from_reservation.check_draw_quota(state, reservation, queued, whole, count)
