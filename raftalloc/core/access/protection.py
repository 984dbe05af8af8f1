"""Limit the time that a principal without `non-preemptible` can cover with reservations.

Reserved capacity cannot be preempted, so consecutive windows amount to a standing reservation. The
limit applies when a window is booked, which covers series, triggers and concurrent calls alike.
"""

from collections.abc import Iterator, Sequence

from raftalloc.core import work
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Reserve
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.rejections import PROTECTION_LIMIT, Rejection
from raftalloc.core.state.quotas.tenancy import in_tenant
from raftalloc.core.state.reservations.protected_time import PERIOD_MS, Window, merge_windows
from raftalloc.core.state.root import State


def check_window(
    state: State, command: Reserve, principal: str, window: Window
) -> Rejection | None:
    """Return a rejection if booking a window would exceed its owner's limit."""
    if not command.limited_protection or _has_permission(state, command, principal):
        return None
    others = list(_booked_windows(state, principal))
    # Other bookings leave room for a series, which then needs to fit only beside what is booked.
    if not command.cron:
        others += _scheduled_windows(state, principal, _replaced_id(state, command))
    return _check_coverage(principal, [window], others)


def check_series(
    state: State, command: Reserve, principal: str, starts: Sequence[int]
) -> Rejection | None:
    """Return a rejection if a new or changed series would exceed its owner's limit."""
    replaced_id = _replaced_id(state, command)
    others = [
        *_booked_windows(state, principal, replaced_id),
        *_scheduled_windows(state, principal, replaced_id),
    ]
    windows = [(start_ms, start_ms + command.duration_ms) for start_ms in starts]
    return _check_coverage(principal, windows, others) if windows else None


def peak_coverage_ms(windows: Sequence[Window]) -> int:
    """Return the most time that disjoint, ascending windows cover in any period."""
    peak_ms = total_ms = first = 0
    for start_ms, end_ms in work.counted(windows, 1):
        total_ms += end_ms - start_ms
        from_ms = end_ms - PERIOD_MS
        while windows[first][1] <= from_ms:
            total_ms -= windows[first][1] - windows[first][0]
            first += 1
        peak_ms = max(peak_ms, total_ms - max(0, from_ms - windows[first][0]))
    return peak_ms


def _check_coverage(principal: str, new: list[Window], others: list[Window]) -> Rejection | None:
    from_ms = new[0][0] - PERIOD_MS
    until_ms = new[-1][1] + PERIOD_MS
    near = dict.fromkeys(
        (max(start_ms, from_ms), min(end_ms, until_ms))
        for start_ms, end_ms in work.counted(new + others, 1)
        if from_ms < end_ms and start_ms < until_ms
    )
    if peak_coverage_ms(merge_windows(near)) <= access.COVERED_DAYS_MAX * DAY_MS:
        return None
    numbers = ("limit", access.COVERED_DAYS_MAX), ("period", access.PROTECTION_PERIOD_DAYS)
    return Rejection(PROTECTION_LIMIT, "duration_ms", principal, numbers)


def _has_permission(state: State, command: Reserve, principal: str) -> bool:
    """Check the bindings again, because a series can outlast the one that it was made under."""
    return any(
        access.NON_PREEMPTIBLE in state.access.permissions(each.role)
        and each.pool in ("", command.pool)
        and in_tenant(state, each.quota, command.agent_type)
        for each in state.access.bindings.get(principal, ())
    )


def _replaced_id(state: State, command: Reserve) -> int | None:
    if command.changed_id:
        return command.changed_id
    template = state.templates.by_name.get(command.name, {}).get(command.agent_type)
    return template.event.reservation_id if template else None


def _booked_windows(
    state: State, principal: str, replaced_id: int | None = None
) -> Iterator[Window]:
    """Yield past, open and upcoming windows. A standing one was permitted, so it does not count."""
    yield from state.access.protected_time.get(principal, ())
    for group in work.counted(state.reservations.groups.values(), 1):
        event = group.first.event
        is_own = event.principal == principal and not event.maintenance
        if is_own and event.end_ms and event.template_id != replaced_id:
            yield event.start_ms, event.end_ms


def _scheduled_windows(state: State, principal: str, replaced_id: int | None) -> Iterator[Window]:
    """Yield the known occurrences of the principal's series that have yet to come into range."""
    for template in work.counted(state.templates.by_id.values(), 1):
        event = template.event
        if event.principal == principal and event.reservation_id != replaced_id:
            for start_ms in work.counted(template.schedule, 1):
                if start_ms > template.through_ms:
                    yield start_ms, start_ms + event.duration_ms
