"""Create named reservations, and change any reservation by name or ID.

A name is unique within the quota that is charged, which keeps the names of tenants apart. Every
named reservation is a template, so its ID stays the same when the reservations booked from it are
replaced.

A definition is a series of windows (`cron`), a conditional window (`trigger`) or a single window.
Only a single window is booked here; `templates` books the others when their time comes. `in_place` changes
the size and end of a booked one. Any other change books it anew. A single window without a name then
becomes a template too, under the ID that it had.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.access import protection
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.reservations import early_close, in_place, templates
from raftalloc.core.decide.reservations.ending import end_group
from raftalloc.core.decide.reservations.lifecycle import (
    admit,
    book,
    build_planner,
    plan_overdue_starts,
    plan_window,
)
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster.access import LOCAL
from raftalloc.core.model.cluster.audit import CONFIG_PRINCIPAL
from raftalloc.core.model.commands import Origin, Reserve
from raftalloc.core.model.events import REPLACED, Event, ReservationDefined
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.scheduler.reservations.booking.budgets import check_booking
from raftalloc.core.scheduler.reservations.booking.search import Plan
from raftalloc.core.state.reservations.definitions import find_definition
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def reserve_named(state: State, command: Reserve, origin: Origin) -> Decision:
    """Create a named reservation, or make a reservation match a new definition. A repeat changes nothing.

    After a rejection it has the same windows and suppliers as before, possibly under new booking IDs.
    """
    old = _find_changed(state, command)
    if command.changed_id and old is None:
        return Rejection(rejections.UNKNOWN_RESERVATION, "id", str(command.changed_id))
    if old and _definition(templates.to_command(old)) == _definition(command):
        return Outcome(DONE, old.reservation_id, 1)
    # A change keeps the owner, even if another principal makes it.
    owner = old.principal if old else command.owner or _first_owner(origin)
    outdated = _outdated_bookings(state, old, command) if old else []
    may_stay = bool(old and in_place.applies(state, templates.to_command(old), command, outdated))
    if old:
        rejection = _check_change(state, old, [] if may_stay else outdated, command, origin)
    else:
        rejection = templates.check_template_limit(state, command)
    rejection = (
        rejection
        or _check_window(state, command)
        or templates.check_definition(state, command, owner)
    )
    if rejection:
        return rejection
    is_single_window = not (command.cron or command.trigger)
    if is_single_window:
        yield from plan_overdue_starts(state, command)
    if old and may_stay:
        result = yield from _change_in_place(state, old, command, outdated)
        # One without draws can still be booked anew, on other nodes.
        if isinstance(result, Outcome) or in_place.count_draws(state, outdated):
            return result
    if old and (rejection := templates.check_template_limit(state, command, old)):
        return rejection
    needs_template = old is not None and old.reservation_id not in state.templates.by_id
    reservation_id = old.reservation_id if old else 0
    # The planner must see the capacity and quota of the old bookings as free, so they end first.
    # If the new definition does not fit, `undo` books them again.
    undo = list(
        _rebook(state, outdated, reservation_id)
    )  # While their at-risk records still exist.
    yield from end_group(state, outdated, REPLACED)
    plan = _plan_window(state, command, owner, outdated) if is_single_window else None
    if isinstance(plan, Rejection):
        if old and needs_template:
            yield old
        yield from undo
        return plan
    reservation_id = reservation_id or state.next_id
    yield templates.build_defined_event(state, command, reservation_id, owner)
    if plan is not None:
        yield from book(state, command, plan, owner, reservation_id)
    return Outcome(DONE, reservation_id, 1)


def _find_changed(state: State, command: Reserve) -> ReservationDefined | None:
    """Return the definition that a command replaces. Its quota is the one that the caller was checked for."""
    if not command.changed_id:
        template = state.templates.by_name.get(command.name, {}).get(command.agent_type)
        return template.event if template else None
    old = find_definition(state, command.changed_id) if state.rules.changes_by_id else None
    return old if old and (old.name, old.agent_type) == (command.name, command.agent_type) else None


def _change_in_place(
    state: State, old: ReservationDefined, command: Reserve, group: list[Reservation]
) -> Decision:
    owner = old.principal
    first = group[0]
    planner = build_planner(state, command, owner)
    if isinstance(planner, Rejection):
        return planner
    end_ms = _fixed_end_ms(command) or planner.end_ms(max(first.event.start_ms, state.now_ms))
    old_end_ms = first.until_ms
    change = in_place.plan_change(state, planner, command, group, end_ms)
    if isinstance(change, Rejection):
        return change
    if end_ms > old_end_ms:
        window = change.added.start_ms, change.added.end_ms
        if rejection := protection.check_window(state, command, owner, window):
            return rejection
    if rejection := check_booking(state, command, change.added, group, change.kept):
        return rejection
    if old.reservation_id in state.templates.by_id:
        yield templates.build_defined_event(state, command, old.reservation_id, owner)
    if end_ms != old_end_ms:
        yield from early_close.withdraw_notices(state, group)
    yield from end_group(state, change.dropped, REPLACED)
    for changed in change.kept:
        yield changed
        reservation = state.reservations.by_id[changed.reservation_id]
        yield from in_place.move_draw_ends(state, reservation, old_end_ms)
    group_now = state.reservations.groups[first.group_id]
    yield from in_place.move_fallback_ends(state, group_now.first, old_end_ms)
    # All nodes of a reservation have the same agent.
    same_agent = replace(
        command, agent_id=first.event.agent_id, workflow_id=first.event.workflow_id
    )
    yield from book(state, same_agent, change.added, owner, first.event.template_id, first.group_id)
    return Outcome(DONE, old.reservation_id, 1)


def _first_owner(origin: Origin) -> str:
    """Return the owner of a new reservation."""
    # Nobody can act as the configuration file, so its reservations go to the built-in principal `LOCAL`.
    return LOCAL if origin.principal == CONFIG_PRINCIPAL else origin.principal


def _definition(command: Reserve) -> Reserve:
    """Return a command without the fields that describe the caller's rights, for comparison."""
    return replace(command, overrides_owner=False, limited_protection=False, owner="", changed_id=0)


def _outdated_bookings(state: State, old: ReservationDefined, new: Reserve) -> list[Reservation]:
    """Return the bookings to replace. A series keeps its open window, and changes from the next."""
    if old.reservation_id not in state.templates.by_id:
        return state.reservations.resolve(old.reservation_id)
    # A group is one window, with a reservation for each of its nodes. They open together.
    groups = state.reservations.booked_by(old.reservation_id)
    if old.cron and new.cron:
        groups = [group for group in groups if not group[0].open]
    return [reservation for group in groups for reservation in group]


def _check_change(
    state: State, old: ReservationDefined, outdated: list[Reservation], new: Reserve, origin: Origin
) -> Rejection | None:
    """Reject a change by another principal, or one that would end running allocations."""
    if old.principal != origin.principal and not new.overrides_owner:
        return Rejection(rejections.WRONG_OWNER, "id", f"reservation {old.reservation_id}")
    if in_place.count_draws(state, outdated):
        return in_place.in_use_rejection(state, new, outdated)
    return None


def _fixed_end_ms(command: Reserve) -> int:
    """Return the end of a window that has a fixed start and duration, or else 0."""
    is_fixed = command.start_ms and command.duration_ms and not (command.earliest or command.cron)
    return command.start_ms + command.duration_ms if is_fixed else 0


def _check_window(state: State, command: Reserve) -> Rejection | None:
    """Reject a window that is over. One that has begun is booked for the time that is left."""
    if not 0 < _fixed_end_ms(command) <= state.now_ms:
        return None
    late = (("late_ms", state.now_ms - command.start_ms),)
    return Rejection(rejections.WINDOW_PAST, "start_ms", "", late)


def _plan_window(
    state: State, command: Reserve, owner: str, replaced: list[Reservation]
) -> Plan | Rejection:
    planner = build_planner(state, command, owner)
    if isinstance(planner, Rejection):
        return planner
    plan = plan_window(state, planner, command, _fixed_end_ms(command))
    return admit(state, command, plan, owner, replaced)


def _rebook(state: State, bookings: list[Reservation], template_id: int) -> Iterator[Event]:
    """Yield the events that book the same windows and suppliers again, under new IDs."""
    group_ids: dict[int, int] = {}  # Old to new. A group takes the ID of its first reservation.
    for new_id, reservation in enumerate(bookings, state.next_id):
        has_several = len(state.reservations.groups[reservation.group_id].by_id) > 1
        yield replace(
            reservation.event,
            reservation_id=new_id,
            template_id=template_id,
            group_id=group_ids.setdefault(reservation.group_id, new_id) if has_several else 0,
            start_ms=max(reservation.event.start_ms, state.now_ms),
        )
        # A booking that lacked a supplier still lacks it.
        if risk := state.reservations.at_risk.get(reservation.event.reservation_id):
            yield replace(risk, reservation_id=new_id)
