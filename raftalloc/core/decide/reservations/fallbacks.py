"""Find the work that named a reservation but runs on other nodes (see `draws.fleet_parts`)."""

from __future__ import annotations

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.preemption.eligibility import column
from raftalloc.core.scheduler.reservations.draws import draw_rules
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def fallback_ids(state: State, reservation: Reservation) -> list[int]:
    """Return the allocations that follow the end of a reservation's group, in ascending order."""
    if not (draw_rules.of(state).FOLLOWS_WINDOWS and reservation.open):
        return []
    saved = column(state, "wish")
    ids = column(state, "id")
    work.spend(20 + len(ids) // 100)
    is_possible = (ids > 0) & (saved != 0) & (column(state, "reservation_id") == 0)
    is_possible &= column(state, "granted_ms") >= reservation.event.start_ms
    following = [
        saved_id
        for saved_id in work.counted(np.unique(saved[is_possible]).tolist(), 1)
        if decode_saved_request(state.strings.text(saved_id)).window_id == reservation.group_id
    ]
    return sorted(ids[is_possible & np.isin(saved, following)].tolist())
