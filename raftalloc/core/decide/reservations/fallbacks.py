"""Find the work that named a reservation but runs on other nodes (see `draws.fleet_parts`)."""

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.scheduler.reservations.draws import draw_rules
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def fallback_ids(state: State, reservation: Reservation) -> list[int]:
    """Return, in ascending order, the allocations that must end with a reservation without drawing from it.

    For example, a request names a reservation of a node's GPUs, but that node has no free cores.
    It runs on another node, and only its saved request records the window whose end it shares.
    """
    if not (draw_rules.of(state).FOLLOWS_WINDOWS and reservation.open):
        return []
    saved_ids = column(state, "wish")
    allocation_ids = column(state, "id")
    work.spend(20 + len(allocation_ids) // 100)
    is_live = allocation_ids > 0
    is_draw = column(state, "reservation_id") != 0
    started_in_window = column(state, "granted_ms") >= reservation.event.start_ms
    is_candidate = is_live & ~is_draw & started_in_window & (saved_ids != 0)
    saved_ids_of_window = [
        saved_id
        for saved_id in work.counted(np.unique(saved_ids[is_candidate]).tolist(), 1)
        if decode_saved_request(state.strings.text(saved_id)).window_id == reservation.group_id
    ]
    return sorted(allocation_ids[is_candidate & np.isin(saved_ids, saved_ids_of_window)].tolist())
