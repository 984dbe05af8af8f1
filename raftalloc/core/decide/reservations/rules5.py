"""Cancel a reservation without the rule `early_close_notices`, which replaces this with `early_close`."""

from collections.abc import Iterator

from raftalloc.core.decide.allocations import build_ended_event
from raftalloc.core.decide.reservations.fallbacks import fallback_ids
from raftalloc.core.model.events import (
    RESERVATION_ENDED,
    Event,
)
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def end_fallbacks(state: State, group: list[Reservation]) -> Iterator[Event]:
    """End a reservation's draws on other nodes without notice."""
    for allocation_id in fallback_ids(state, group[0]):
        yield build_ended_event(state, state.allocations.row(allocation_id), RESERVATION_ENDED)
