"""Check that no entry passes a limit such as `disk.*`, adding up by name without the core's sum columns."""

from collections.abc import Iterable, Iterator, Sequence

from raftalloc.core.model import commands, events
from raftalloc.core.model.fleet.node_assignments import Rebind
from raftalloc.core.model.quotas.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.core.state.root import State

Usage = dict[tuple[int, str], int]
"""Amounts by quota row and sum kind."""

_LIMIT_CHANGES = (AdjustmentEnded, QuotaAdjusted, events.QuotaSet)


def measure_sums(state: State) -> Usage:
    """Return what allocations and open reservations hold under each hard limit on a sum."""
    return {(quota, kind): _held(state, quota, kind) for quota, kind, _ in _hard_limits(state)}


def check_sum_limits(
    state: State, before: Usage, entry: commands.Entry, applied: Sequence[events.Event]
) -> None:
    """Raise AssertionError if a sum has grown, or was booked, beyond its limit."""
    if any(isinstance(event, _LIMIT_CHANGES) for event in applied):
        return
    # A reservation that is booked again after a refused change may predate the limit.
    is_rebooked = any(isinstance(each, events.ReservationEnded) for each in applied)
    made = [
        each for each in applied if isinstance(each, events.ReservationMade) and not is_rebooked
    ]
    for quota, kind, limit in _hard_limits(state):
        if (quota, kind) not in before:
            continue
        name = f"{kind} of {state.quotas.names[quota]}"
        if not _may_exceed(state, entry, applied, made):
            held = _held(state, quota, kind)
            assert held <= max(limit, before[quota, kind]), f"{name} has grown to {held}"
        for booking in made:
            if _is_under(state, booking, quota) and _total(booking.demand, kind):
                booked = _booked(state, quota, kind, max(booking.start_ms, state.now_ms))
                assert booked <= limit, f"{name} has {booked} booked: {booking}"


def _may_exceed(
    state: State,
    entry: commands.Entry,
    applied: Sequence[events.Event],
    made: list[events.ReservationMade],
) -> bool:
    """Return whether an external scheduler bound work, or a window opened over victims or an older limit."""
    if any(isinstance(each.command, Rebind | commands.SetQueue) for each in entry.envelopes):
        return True
    has_victims = state.queue.settings.preemption != commands.NO_PREEMPTION
    checked = [] if has_victims else [each.reservation_id for each in made]
    return any(
        isinstance(each, events.ReservationOpened) and each.reservation_id not in checked
        for each in applied
    )


def _hard_limits(state: State) -> Iterator[tuple[int, str, int]]:
    quotas = state.quotas
    for quota in quotas.rows_in_order():
        if quota not in quotas.soft and quota not in quotas.burstable:
            for column, limit in quotas.effective_limits(quota).items():
                if state.kinds.names[column].endswith(".*"):
                    yield quota, state.kinds.names[column], limit


def _held(state: State, quota: int, kind: str) -> int:
    table = state.allocations
    amounts = [
        (state.kinds.names[column], amount)
        for row in table.rows.values()
        if state.quotas.in_subtree(table.get(row, "quota"), quota)
        and not table.get(row, "replaces")
        for column, amount, _ in table.parts(row)
    ]
    for reservation in state.reservations.by_id.values():
        if reservation.open and _is_under(state, reservation.event, quota):
            amounts += reservation.remaining.items()
    return _total(amounts, kind)


def _booked(state: State, quota: int, kind: str, at_ms: int) -> int:
    return sum(
        _total(each.event.demand, kind)
        for each in state.reservations.by_id.values()
        if each.overlaps(at_ms, at_ms + 1) and _is_under(state, each.event, quota)
    )


def _is_under(state: State, booking: events.ReservationMade, quota: int) -> bool:
    quotas = state.quotas
    return not booking.maintenance and quotas.in_subtree(quotas.row(booking.agent_type), quota)


def _total(amounts: Iterable[tuple[str, int]], kind: str) -> int:
    return sum(amount for name, amount in amounts if name.split(".")[0] == kind.split(".")[0])
