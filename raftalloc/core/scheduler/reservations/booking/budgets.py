"""Check that a reservation's booking, change or move fits the cost budgets of its quotas."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.commands import Reserve
from raftalloc.core.model.events import ReservationChanged, ReservationMoved
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.reservations import placement_ids
from raftalloc.core.quota import checks, window_costs
from raftalloc.core.quota.request_costs import PricedPart, price_class_rows
from raftalloc.core.quota.window_checks import find_shortfall
from raftalloc.core.scheduler.reservations.booking.search import Plan
from raftalloc.core.state.quotas.rises import Rise
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


class _Window(NamedTuple):
    parts: list[PricedPart]
    start_ms: int
    until_ms: int


def check_booking(
    state: State,
    command: Reserve,
    plan: Plan,
    replaced: Sequence[Reservation] = (),
    kept: Sequence[ReservationChanged] = (),
) -> Rejection | None:
    """Reject a window whose cost exceeds that of the `replaced` bookings by more than a budget has.

    A change in place keeps some of those. Otherwise they have already ended.
    """
    if not window_costs.is_paying(state, command.agent_type):
        return None
    parts = []
    for resources, placement in work.counted(plan.slots, 10):
        _, suppliers, _ = placement_ids(state, resources, placement)
        awaited = window_costs.awaited_classes(state, command.pool, resources, suppliers)
        parts += window_costs.priced_parts(state, resources, suppliers, awaited)
    for changed in work.counted(kept, 10):
        missing = state.reservations.by_id[changed.reservation_id].missing_classes
        parts += window_costs.priced_parts(state, changed.demand, changed.suppliers, missing)
    new = _Window(parts, plan.start_ms, plan.end_ms)
    old = [_window_of(state, each) for each in work.counted(replaced, 10)]
    chain = list(state.quotas.chain(state.quotas.charged_row(command.agent_type)))
    if plan.end_ms == FOREVER_MS:
        # Like a request without a duration, it must afford its first instant.
        instant = state.now_ms, state.now_ms + 1
        new = _Window(parts, *instant)
        old = [_Window(each.parts, *instant) for each in old if each.until_ms == FOREVER_MS]
    # A standing reservation that gets an end does not grow.
    old = [
        each._replace(until_ms=new.until_ms) if each.until_ms == FOREVER_MS else each
        for each in old
    ]
    shortfall = find_shortfall(
        state, chain, _rises(state, [new]), _rises(state, old), is_old_released=not kept
    )
    if shortfall is None:
        return None
    rejection = checks.to_rejection(state, shortfall)
    # A standing reservation has no duration to shorten.
    return replace(rejection, field="resources") if plan.end_ms == FOREVER_MS else rejection


def can_afford_moves(state: State, moves: Sequence[ReservationMoved]) -> bool:
    """Return whether the budgets of the last move can pay for the higher prices of all of them."""
    by_id = state.reservations.by_id
    agent_type = by_id[moves[-1].reservation_id].event.agent_type
    if not (state.budgets.prices.has_classes and window_costs.is_paying(state, agent_type)):
        return True
    quotas = state.quotas
    for row in quotas.chain(quotas.row(agent_type)):
        changes = []
        for moved in work.counted(moves, 5):
            reservation = by_id[moved.reservation_id]
            booking, missing = reservation.event, reservation.missing_classes
            if quotas.in_subtree(quotas.row(booking.agent_type), row):
                parts = window_costs.priced_parts(state, booking.demand, moved.suppliers, missing)
                changes.append((reservation, parts))
        if not _can_afford(state, [row], changes):
            return False
    return True


def affordable_nodes(state: State, reservation: Reservation, allowed_nodes: Mask) -> Mask:
    """Leave out the nodes to which a reservation cannot afford to move."""
    agent_type = reservation.event.agent_type
    if not (state.budgets.prices.has_classes and window_costs.is_paying(state, agent_type)):
        return allowed_nodes
    chain = list(state.quotas.chain(state.quotas.row(agent_type)))
    booked = window_costs.booked_parts(state, reservation)
    too_dear = []
    for label, rows in work.counted(price_class_rows(state).items(), 30):
        parts = [
            (kind, label if state.kinds.scope(kind) == NODE else old_label, amount)
            for kind, old_label, amount in booked
        ]
        if not _can_afford(state, chain, [(reservation, parts)]):
            too_dear.append(rows)
    if not too_dear:
        return allowed_nodes
    mask = allowed_nodes.copy()
    mask[np.concatenate(too_dear)] = False
    return mask


def _can_afford(
    state: State, chain: list[int], changes: list[tuple[Reservation, list[PricedPart]]]
) -> bool:
    """Return whether reservations can have other parts. A standing one is checked for an instant."""
    old = [_window_of(state, reservation) for reservation, _ in changes]
    old = [
        _Window(each.parts, state.now_ms, state.now_ms + 1) if each.until_ms == FOREVER_MS else each
        for each in old
    ]
    new = [each._replace(parts=parts) for each, (_, parts) in zip(old, changes, strict=True)]
    return find_shortfall(state, chain, _rises(state, new), _rises(state, old)) is None


def _window_of(state: State, reservation: Reservation) -> _Window:
    parts = window_costs.booked_parts(state, reservation)
    return _Window(parts, reservation.event.start_ms, reservation.until_ms)


def _rises(state: State, windows: Iterable[_Window]) -> list[Rise]:
    """Return the spending of windows from now on."""
    return [
        rise
        for parts, start_ms, until_ms in windows
        for rise in window_costs.rises_of(state, [parts], max(start_ms, state.now_ms), until_ms)
    ]
