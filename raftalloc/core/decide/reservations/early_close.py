"""Give notice to the draws of a reservation that is cancelled or shortened (the rule `early_close_notices`).

A cancelled reservation ends at once, and frees what is undrawn. The draws that cannot continue are detached
for a grace period. They stay charged to the reservation's quota and end within its window, so they exceed no
limit and delay no later reservation.

The caller's own named draws without a lease end at once. No holder watches those for a notice, and programs
cancel a reservation in order to release them.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.decide.allocations import build_ended_event
from raftalloc.core.decide.reservations import shared_draws
from raftalloc.core.decide.reservations.fallbacks import fallback_ids
from raftalloc.core.model.events import RESERVATION_ENDED, Event, Renewed
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW
from raftalloc.core.preemption.imposed_ends import own_end_ms
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def release_draws(state: State, group: list[Reservation], caller: str) -> Iterator[Event]:
    """Detach all draws of a reservation that is being cancelled, and notify those that must end."""
    get = state.allocations.get
    grace_end_ms = min(state.grace_end_ms, group[0].until_ms)
    yield from shared_draws.detach_continuing(state, group)
    for row in _dependent_rows(state, group):
        is_own = state.strings.text(get(row, "principal")) == caller
        if is_own and not (get(row, "shared_draw") or get(row, "lease_ttl_ms")):
            yield build_ended_event(state, row, RESERVATION_ENDED)
            continue
        deadline_ms = min(filter(None, (grace_end_ms, get(row, "ends_ms"), get(row, "preempt_ms"))))
        yield build_preempting_event(state, row, FOR_CLOSED_WINDOW, deadline_ms)
        # Bookings count on ends but not on notices, which can be withdrawn.
        yield Renewed(get(row, "id"), min(get(row, "expires_ms"), deadline_ms), deadline_ms)
        if get(row, "reservation_id"):
            yield replace(shared_draws.build_detached_event(state, row), is_ending=True)


def give_notice(state: State, reservation: Reservation) -> Iterator[Event]:
    """Notify the named draws that were granted before a change of their window, if it is about to close."""
    get = state.allocations.get
    end_ms = reservation.until_ms
    changed_index = state.redefined_index(reservation)
    if not changed_index or state.now_ms < state.grace_start_ms(end_ms):
        return
    for row in _dependent_rows(state, [reservation]):
        is_cut = get(row, "ends_ms") == end_ms < own_end_ms(state, row)
        is_exempt = get(row, "shared_draw") or get(row, "preempt_ms")
        if is_cut and not is_exempt and get(row, "index") <= changed_index:
            yield build_preempting_event(state, row, FOR_CLOSED_WINDOW, end_ms)


def withdraw_notices(state: State, group: list[Reservation]) -> Iterator[Event]:
    """Spare the draws of a window whose end moves again."""
    get = state.allocations.get
    for row in _dependent_rows(state, group):
        if get(row, "preemptor") == FOR_CLOSED_WINDOW:
            yield build_spared_event(state, get(row, "id"))


def _dependent_rows(state: State, group: list[Reservation]) -> Iterator[int]:
    """Yield the draws of some reservations of one group, and its draws on other nodes, in order of ID."""
    ids = fallback_ids(state, group[0])
    for reservation in work.counted(group, 1):
        ids += state.allocations.ids_in_reservation(reservation.event.reservation_id)
    return map(state.allocations.row, work.counted(sorted(ids), 5))
