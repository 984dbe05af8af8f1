"""Handle `Renew`: keep an allocation's lease alive, and optionally extend its duration.

Renewing a lease needs no check of capacity. An extension does: the extra time must fit the budgets,
and must leave upcoming reservations their capacity and their quota.

An allocation has two deadlines, each 0 if it has none. Its lease runs out at `expires_ms`, one TTL
after the last renewal. Its duration is over at `ends_ms`, which the lease never outlasts.
"""

from collections.abc import Generator, Iterator
from dataclasses import replace

from raftalloc.core.decide.allocations import Decision, find_owned_allocation
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    Origin,
    Renew,
)
from raftalloc.core.model.events import (
    Event,
    Renewed,
)
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.reservations import charged_at
from raftalloc.core.placement.timeline import capacity_profile
from raftalloc.core.preemption.imposed_ends import has_reservation_notice
from raftalloc.core.preemption.notices import build_spared_event
from raftalloc.core.quota import burst, checks, durations, grant_changes
from raftalloc.core.quota.checks import booked_peak
from raftalloc.core.quota.model_usage import reserved_columns, unreserved_charges
from raftalloc.core.scheduler.rejections import quota_rejection
from raftalloc.core.scheduler.reservations.draws import draw_rules
from raftalloc.core.state.quotas.tree import NO_LIMIT
from raftalloc.core.state.root import State


def renew(state: State, command: Renew, origin: Origin) -> Decision:
    """Renew the lease and optionally extend the duration."""
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    allocations = state.allocations
    ttl_ms = allocations.get(row, "lease_ttl_ms")
    ends_ms = allocations.get(row, "ends_ms")
    if not ttl_ms and not command.extension_ms:
        return Rejection(rejections.NO_LEASE, "allocation_id", str(command.allocation_id))
    if command.extension_ms and ends_ms:  # Without an end, there is nothing to extend.
        if allocations.get(row, "preemptor") == FOR_CLOSED_WINDOW:
            subject = str(command.allocation_id)
            return Rejection(rejections.RESERVATION_NOT_OPEN, "preempt_ms", subject)
        new_ends_ms = ends_ms + command.extension_ms
        rejection = check_extension(state, row, ends_ms, new_ends_ms)
        if rejection is None and state.is_uncharged(row):  # It is a migration's replacement.
            rejection = yield from _extend_original(state, row, new_ends_ms)
        if rejection is not None:
            return rejection
        if has_reservation_notice(state, row):  # The extension shows that nothing needs its place.
            yield build_spared_event(state, command.allocation_id)
        ends_ms = new_ends_ms
    expires_ms = 0
    if ttl_ms:
        # Never shorten a lease: that of a migration's replacement starts out longer than its TTL.
        expires_ms = max(allocations.get(row, "expires_ms"), state.now_ms + ttl_ms)
        if ends_ms:
            expires_ms = min(expires_ms, ends_ms)
    yield Renewed(command.allocation_id, expires_ms, ends_ms)
    if state.rules.replacement_follows_lease and ttl_ms and allocations.get(row, "migrate_ms"):
        yield from _renew_replacement(state, row)
    return Outcome(DONE, command.allocation_id, 1, command.token)


def replacement_expiry_ms(state: State, original: int, deadline_ms: int) -> int:
    """Return the time one TTL after the end of a migration's original, given by row.

    A holder that is busy moving thus keeps its replacement, and a dead one soon loses it.
    """
    ends_ms = deadline_ms
    if state.rules.replacement_follows_lease:
        ends_ms = min(ends_ms, state.allocations.get(original, "expires_ms"))
    return ends_ms + state.allocations.get(original, "lease_ttl_ms")


def _renew_replacement(state: State, original: int) -> Iterator[Renewed]:
    get = state.allocations.get
    row = state.allocations.row(get(original, "replacement"))
    if row < 0:
        return  # It has ended in this log entry.
    expires_ms = replacement_expiry_ms(state, original, get(original, "migrate_ms"))
    expires_ms = min(expires_ms, get(row, "ends_ms") or expires_ms)
    if expires_ms > get(row, "expires_ms"):
        yield Renewed(get(row, "id"), expires_ms, get(row, "ends_ms"))


def _extend_original(
    state: State, replacement: int, new_ends_ms: int
) -> Generator[Event, None, Rejection | None]:
    """Extend the original of a migration along with its replacement, given by row.

    The original is charged for both, so its budgets must cover the extra time.
    """
    original_id = state.allocations.get(replacement, "replaces")
    row = state.allocations.row(original_id)
    ends_ms = state.allocations.get(row, "ends_ms")
    if not 0 < ends_ms < new_ends_ms:
        return None  # The original lasts long enough already.
    rejection = check_extension(state, row, ends_ms, new_ends_ms)
    if rejection is None:
        yield Renewed(original_id, state.allocations.get(row, "expires_ms"), new_ends_ms)
    return rejection


def check_extension(state: State, row: int, ends_ms: int, new_ends_ms: int) -> Rejection | None:
    """Check an extension against the maximum duration, budgets, its reservation and future bookings."""
    if rejection := durations.check_extension(state, row, new_ends_ms):
        return rejection
    if state.has_budgets and (
        rejection := grant_changes.check_extension(state, row, new_ends_ms - ends_ms)
    ):
        return rejection
    reservation_id = state.allocations.get(row, "reservation_id")
    if reservation_id:
        # It was granted from a reservation, which has secured the capacity and quota until its own end.
        window_end_ms = state.reservations.by_id[reservation_id].until_ms
        if new_ends_ms > window_end_ms:
            return Rejection(
                rejections.RESERVATION_NOT_OPEN,
                "extension_ms",
                str(reservation_id),
                (("end_ms", window_end_ms),),
            )
        if not draw_rules.of(state).HAS_FLEET_PARTS:
            return None  # It keeps its unreserved kinds until then too.
    if rejection := _check_extension_bursts(state, row, ends_ms):
        return rejection
    if not state.reservations.any_upcoming():
        return None  # It has the capacity and quota already, and no reservation needs them.
    rejection = _check_extension_capacity(state, row, ends_ms, new_ends_ms)
    return rejection or _check_extension_limits(state, row, new_ends_ms)


def _check_extension_bursts(state: State, row: int, ends_ms: int) -> Rejection | None:
    """Check that the extra time needs no burst, since a burst honours durations."""
    quotas = state.quotas
    if not (quotas.bursts and state.rules.honoured_bursts) or state.is_uncharged(row):
        return None
    priority = state.allocations.get(row, "priority")
    for quota in quotas.chain(state.allocations.get(row, "quota")):
        if quota not in quotas.bursts or quota in quotas.soft:
            continue
        for kind, amount in unreserved_charges(state, row):
            limit = quotas.limit.item(quota, kind)
            if burst.max_limit(state, priority, quota, kind) == limit:
                continue
            used = charged_at(state, quota, kind, ends_ms)
            if used + amount > limit:
                rejection = quota_rejection(state, quota, kind, amount, used)
                return replace(rejection, field="extension_ms")
    return None


def _check_extension_capacity(
    state: State, row: int, ends_ms: int, new_ends_ms: int
) -> Rejection | None:
    """Check that the reservations which start during the extra time leave enough capacity."""
    allocations = state.allocations
    reserved = reserved_columns(state, row)
    own_devices = [] if GPU_COLUMN in reserved else allocations.devices(row)
    # A cordoned GPU has no units left, but no reservation needs it.
    cordoned = state.fleet.cordoned_devices(allocations.get(row, "node"))
    own_devices = [device for device in own_devices if device not in cordoned]
    for kind, amount, supplier in state.supplied_parts(row):
        if kind in reserved:
            continue
        # The profile has what is left at each reservation's start. From the old end on, it counts this
        # allocation as gone, so its amounts must fit again.
        for start_ms, free, device_free in capacity_profile(state, supplier):
            if not ends_ms <= start_ms < new_ends_ms:
                continue
            units = allocations.get(row, "device_amount")  # On each of its GPUs.
            devices = own_devices if supplier == allocations.get(row, "node") else []
            if free[kind] < amount or any(device_free[device] < units for device in devices):
                name = state.kinds.names[kind]
                numbers = ((f"asked.{name}", amount), (f"free_most.{name}", int(free[kind])))
                return Rejection(rejections.NO_CAPACITY, "extension_ms", name, numbers)
    return None


def _check_extension_limits(state: State, row: int, new_ends_ms: int) -> Rejection | None:
    """Check that limits still cover the reservations that the extension would overlap.

    The allocation itself is already charged, so the free quota need only cover the reservations.
    """
    for quota in state.quotas.chain(state.allocations.get(row, "quota")):
        for kind, amount in unreserved_charges(state, row):
            if state.quotas.limit[quota, kind] == NO_LIMIT or quota in state.quotas.soft:
                continue  # A soft limit only reports an excess.
            # The most of this quota that upcoming reservations need at once before the new end.
            peak = booked_peak(state, quota, kind, state.now_ms, new_ends_ms)
            if peak and state.quotas.free(quota, kind) < peak:
                used = state.quotas.charged(quota, kind) + peak
                return quota_rejection(state, quota, kind, amount, used)
    if state.quotas.lending.active:  # Some quota has settings for lending and borrowing.
        return _check_extension_borrowing(state, row, new_ends_ms)
    return None


def _check_extension_borrowing(state: State, row: int, new_ends_ms: int) -> Rejection | None:
    """Check that borrowing headroom covers the reservations the extension would overlap."""
    chain = list(state.quotas.chain(state.allocations.get(row, "quota")))
    for kind, amount in unreserved_charges(state, row):
        headroom = checks.available_until(state, chain, kind, new_ends_ms)
        # The headroom is net of this allocation and the reservations, so 0 is enough.
        if headroom.amount < 0:
            shortfall = checks.borrowing_shortfall(state, headroom, kind, amount)
            return checks.to_rejection(state, shortfall)
    return None
