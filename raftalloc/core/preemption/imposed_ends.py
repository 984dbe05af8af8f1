"""Make imposed ends follow their reservations (the rule `revocable_ends`).

An imposed end is only the latest forecast of when a reservation needs an allocation's place. A review
moves it to the first time at which one still does, or lifts it. If that time is at most a grace period
away, the allocation gets a preemption notice, whatever the preemption setting, unless `substitutes`
of a lower priority end in its place.

A review runs when a reservation gives up capacity, one grace period before a reservation starts, and
again just before the start. Allocations are extended in reverse victim order, so if only some of them must
go, those are the lowest and youngest. An end that arrives without a notice, as after an outage, is
reviewed too, and then gets a whole grace period.
"""

from collections import ChainMap
from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Event, Renewed
from raftalloc.core.preemption.eligibility import Gang, Gangs, column, in_victim_order
from raftalloc.core.preemption.extensions import UNLIMITED, ExtensionTrial, Limit
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.preemption.substitutes import Substitutes, notice_deadline_ms
from raftalloc.core.scheduler.capacity_waits.replacements import load_saved_request
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State


def review(state: State) -> Iterator[Event]:
    """Review the ends within `Reservations.changed_window`, and those that are near."""
    rows = _select_rows(state)
    if len(rows):
        trial = ExtensionTrial(state, rows)
        substitutes = Substitutes(state, trial)
        limits = _find_limits(state, rows, trial, substitutes)
        for row, limit in substitutes.limits.items():
            yield from _impose_end(state, row, limit)
        for row, limit in limits.items():
            yield from _follow(state, row, limit)
    # It is derived, so it may be cleared outside `evolve`.
    state.reservations.changed_window = None


def has_reservation_notice(state: State, row: int) -> bool:
    """Return whether an allocation has a notice for its imposed end. That reservation may be gone."""
    get = state.allocations.get
    preemptor = get(row, "preemptor")
    if not get(row, "end_imposed") or get(row, "preempt_ms") < get(row, "ends_ms"):
        return False
    if preemptor in state.reservations.by_id:
        return preemptor != get(row, "reservation_id")
    is_other = preemptor in state.queue.requests or state.preempts_without_request(preemptor)
    return preemptor > 0 and not is_other


def _select_rows(state: State) -> Column:
    """Return the allocations to review, in the order in which they get what is spare."""
    rows = np.fromiter(state.allocations.imposed, np.int64)
    work.spend(20 + len(rows) // 20)
    ends = column(state, "ends_ms")[rows]
    from_ms, until_ms = state.reservations.changed_window or (0, 0)
    is_affected = (ends <= state.grace_end_ms) | ((ends >= from_ms) & (ends <= until_ms))
    rows = in_victim_order(state, rows[is_affected])[::-1]
    # A migration's original precedes its replacement, which is younger and otherwise the same.
    protected_first: Column = rows[np.argsort(-column(state, "protected")[rows], kind="stable")]
    return protected_first


def _find_limits(
    state: State, rows: Column, trial: ExtensionTrial, substitutes: Substitutes
) -> dict[int, Limit]:
    """Decide how long each allocation can run. The members of a gang are decided together."""
    gangs = Gangs(state, column(state, "id") > 0)
    units: dict[Gang | int, list[int]] = {}
    for row in work.counted(rows.tolist(), 3):
        units.setdefault(gangs.of(row) or row, []).append(row)
    limits: dict[int, Limit] = {}
    decided = ChainMap(limits, substitutes.limits)
    for unit, reviewed in units.items():
        members = [row for row in reviewed if row not in substitutes.limits]
        if any(state.allocations.get(row, "ends_ms") <= state.grace_end_ms for row in members):
            ceilings_ms = {row: _ceiling_ms(state, row, limits) for row in members}
            substitutes.make_room(ceilings_ms, len(reviewed) - _spare_members(unit))
        for row in members:
            limits[row] = trial.extend(row, _ceiling_ms(state, row, limits))
        if isinstance(unit, Gang):
            # The gang lasts until fewer than its minimum of members are left.
            by_end = sorted((decided.get(row, UNLIMITED) for row in unit.rows), reverse=True)
            last = by_end[min(unit.minimum, len(by_end)) - 1]
            for row in members:
                if last.reservation_id and last.until_ms < limits[row].until_ms:
                    trial.shorten(row, limits[row], last)
                    limits[row] = last
    return limits


def _spare_members(unit: Gang | int) -> int:
    """Return how many members can end without ending the others."""
    return max(len(unit.rows) - unit.minimum, 0) if isinstance(unit, Gang) else 0


def _impose_end(state: State, row: int, limit: Limit) -> Iterator[Event]:
    """Notify a substitute, and bring its end forward to its deadline, which makes that end imposed."""
    get = state.allocations.get
    end_ms = get(row, "preempt_ms") or notice_deadline_ms(state, limit)
    if not get(row, "preempt_ms"):
        yield build_preempting_event(state, row, limit.reservation_id, end_ms)
    yield Renewed(get(row, "id"), min(get(row, "expires_ms"), end_ms), end_ms)


def own_end_ms(state: State, row: int) -> int:
    """Return the end that a draw's duration gives, or `FOREVER_MS`."""
    return load_saved_request(state, row).end_ms or FOREVER_MS


def _ceiling_ms(state: State, row: int, limits: dict[int, Limit]) -> int:
    """Return the latest end that an allocation may get, reservations in its way aside."""
    get = state.allocations.get
    ceiling_ms = state.latest_end_ms(row)
    if reservation := state.reservations.by_id.get(get(row, "reservation_id")):
        may_outlive = get(row, "shared_draw") and get(row, "ends_ms") >= reservation.until_ms
        ceiling_ms = ceiling_ms if may_outlive else min(ceiling_ms, reservation.until_ms)
    if get(row, "replaces"):  # Its original bears the charge, so it must not outlast that.
        original = state.allocations.row(get(row, "replaces"))
        original_ms = get(original, "ends_ms") or FOREVER_MS
        ceiling_ms = min(ceiling_ms, limits.get(original, Limit(original_ms)).until_ms)
    return ceiling_ms


def _follow(state: State, row: int, limit: Limit) -> Iterator[Event]:
    """Give, move or withdraw an allocation's notice, and move its end."""
    get = state.allocations.get
    is_due = limit.reservation_id and limit.until_ms <= state.grace_end_ms
    is_due = is_due and not 0 < get(row, "migrate_ms") <= limit.until_ms  # It will have moved.
    has_notice = has_reservation_notice(state, row)
    end_ms = limit.until_ms
    if is_due and not get(row, "preempt_ms"):
        end_ms = notice_deadline_ms(state, limit)
        yield build_preempting_event(state, row, limit.reservation_id, end_ms)
    elif is_due:
        end_ms = max(end_ms, get(row, "preempt_ms"))
        is_stale = get(row, "preemptor") not in state.reservations.by_id
        if has_notice and (is_stale or end_ms != get(row, "preempt_ms")):
            yield build_preempting_event(state, row, limit.reservation_id, end_ms)
    elif has_notice:
        yield build_spared_event(state, get(row, "id"))
    # A draw's end stays within its window until it is detached.
    if reservation := state.reservations.by_id.get(get(row, "reservation_id")):
        end_ms = min(end_ms, reservation.until_ms)
    if end_ms > get(row, "ends_ms"):
        yield _build_moved_end(state, row, end_ms)


def _build_moved_end(state: State, row: int, end_ms: int) -> Renewed:
    """Build the event for a later end. A lease that the old end had cut short is restored."""
    get = state.allocations.get
    expires_ms = get(row, "expires_ms")
    if expires_ms == get(row, "ends_ms"):
        expires_ms = min(max(expires_ms, state.now_ms + get(row, "lease_ttl_ms")), end_ms)
    return Renewed(get(row, "id"), expires_ms, 0 if end_ms == FOREVER_MS else end_ms)
