"""Choose the share of a request for GPU memory that names a reservation.

Such a request has a single demand, so its share is fixed when it arrives.
"""

from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.resources.card_memory import smallest_card
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler import size_options
from raftalloc.core.scheduler.feasibility import compile_request
from raftalloc.core.scheduler.reservations.draws import named_draws
from raftalloc.core.scheduler.reservations.draws.unreserved import DrawPlan
from raftalloc.core.state.root import State


def fix_share(state: State, queued: Queued) -> Queued:
    """Return the first option that can draw now, or else one that suits all large enough cards."""
    shares = _reserved_shares(state, queued)
    if len(shares) > 1 and isinstance(compile_request(state, queued), Demand):
        for option in size_options.options_for_shares(queued, shares):
            plan = named_draws.plan_in_turn(state, named_draws.mark_fleet_need(state, option))
            if isinstance(plan, DrawPlan):
                return option
    return size_options.with_share(queued, shares[0], or_larger=True)


def _reserved_shares(state: State, queued: Queued) -> list[int]:
    """Return the shares of the reserved cards or, if it has none yet, of those that it could get."""
    if sizes := _reserved_sizes(state, queued):
        return size_options.shares_of_cards(queued.terms.gpu_memory_mib, sizes)
    if booking := state.find_reservation(queued.reservation_id):
        queued = replace(
            queued,
            gpu_models=queued.gpu_models or booking.gpu_models,
            terms=replace(queued.terms, pool=queued.terms.pool or booking.pool),
        )
    return size_options.possible_shares(state, queued)


def _reserved_sizes(state: State, queued: Queued) -> list[int]:
    """Return the size of each acceptable card whose reserved part holds the request."""
    fleet = state.fleet
    group = state.reservations.find_group(queued.reservation_id)
    is_acceptable = fleet.model_mask(
        queued.gpu_models, sizes=fleet.size_constraints(queued.constraints)
    )
    sizes = []
    for reservation in work.counted(group.by_id.values() if group else (), 10):
        row = fleet.row(reservation.event.node_id)
        for device, units in reservation.event.devices if row >= 0 else ():
            size = fleet.device_mib.item(row, int(device))
            is_enough = size >= smallest_card(queued.terms.gpu_memory_mib, units)
            if is_enough and is_acceptable[row, int(device)]:
                sizes.append(size)
    return sizes
