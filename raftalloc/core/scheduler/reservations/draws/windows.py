"""Select the reservation windows that a request may draw from, by its quota and its duration."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler.feasibility import request_options
from raftalloc.core.scheduler.reservations.draws import draw_rules
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.reservations.table import Group, Reservation
from raftalloc.core.state.root import State

Option = tuple[int, Queued, Demand]
"""One way to serve a request: its number, 0 being the primary, the request and its demand."""
SKIPPED_MAX: Final = 64
"""Maximum requests of one bucket that are passed over for being too long for a window."""


def shared_groups(
    state: State, index: dict[str, dict[int, None]], quotas: Iterable[str]
) -> list[Group]:
    """Return the groups that are shared with any of these quotas, earliest end first.

    `index` lists group IDs by quota name: `shared` for open groups, or `shared_later` for upcoming ones.
    """
    ids = dict.fromkeys(group_id for quota in quotas for group_id in index.get(quota, ()))
    work.spend(5 + 2 * len(ids))
    groups = [state.reservations.groups[group_id] for group_id in sorted(ids)]
    return sorted(groups, key=lambda group: group.first.until_ms)


def sharing_options(state: State, queued: Queued) -> list[Option]:
    """Return a request's options, or none if it cannot use a shared reservation."""
    work.spend()
    terms = queued.terms
    # Gangs whose members differ, and requests that an external scheduler places, never draw. Those
    # with a delegated budget do only with the rule `delegated_draws`.
    if terms.roles or terms.unplaced or (terms.budget and not state.rules.delegated_draws):
        return []
    # An option with an unregistered kind has no `Demand`, and is left out.
    return [
        (number, option, demand)
        for number, option, demand in request_options(state, queued)
        if isinstance(demand, Demand)
    ]


def ends_in_time(state: State, group: Group, queued: Queued) -> bool:
    """Return whether a request would end within the window.

    One without a duration counts as instant. If it may outlive the window, it needs time for a notice.
    """
    duration_ms = queued.duration_ms
    if state.rules.revocable_ends and not (duration_ms or queued.reservation_id):
        duration_ms = state.queue.settings.grace_ms + 1
    first = group.first
    maintenance = _next_maintenance(state, group)
    until_ms = maintenance.event.start_ms if maintenance else first.until_ms
    return max(state.now_ms, first.event.start_ms) + duration_ms <= until_ms


def _next_maintenance(state: State, group: Group) -> Reservation | None:
    """Return the maintenance window by which all of a group's nodes have been interrupted, if any."""
    last = None
    for reservation in group.by_id.values():
        work.spend(2)
        windows = [
            window
            for supplier in reservation.supplier_ids()
            for window in state.reservations.maintenance_on(supplier)
            if reservation.overlaps(window.event.start_ms, window.until_ms)
        ]
        if not windows:
            return None
        first = min(windows, key=lambda window: window.event.start_ms)
        if last is None or first.event.start_ms > last.event.start_ms:
            last = first
    return last


def find_later_window(state: State, group: Group, queued: Queued) -> tuple[int, int] | None:
    """Return the later occurrence that a named draw waits for, because this one would cut it short.

    That occurrence must open within the request's wait, and be long enough.
    """
    if not draw_rules.of(state).FOLLOWS_WINDOWS or ends_in_time(state, group, queued):
        return None
    for start_ms, end_ms in work.counted(_later_windows(state, group, queued.reservation_id), 1):
        if start_ms >= queued.deadline_ms:
            break
        if end_ms - start_ms >= queued.duration_ms:
            return start_ms, end_ms
    return None


def _later_windows(state: State, group: Group, template_id: int) -> Iterator[tuple[int, int]]:
    """Yield the rest of a window after maintenance, then the later occurrences of its series."""
    if maintenance := _next_maintenance(state, group):
        yield maintenance.until_ms, group.first.until_ms
    template = state.templates.by_id.get(template_id)
    if template is None:
        return
    for first, *_ in state.reservations.booked_by(template_id):
        if first.event.start_ms > group.first.event.start_ms:
            yield first.event.start_ms, first.until_ms
    for start_ms in template.schedule:
        if start_ms > template.through_ms:
            yield start_ms, template.end_ms(start_ms)


def first_for_window(state: State, group: Group, slot: int) -> PendingRequest | None:
    """Return the first request of a queue bucket that would draw from a group's window."""
    request_ids = islice(state.queue.buckets.at(slot).in_order(), SKIPPED_MAX)
    for request_id in work.counted(request_ids, 3):
        queued = state.queue.requests[request_id].queued
        if queued.reservation_id:
            is_suited = not find_later_window(state, group, queued)
        else:
            is_suited = ends_in_time(state, group, queued)
        if is_suited:
            return state.queue.requests[request_id]
    return None
