"""Try running allocations past their ends, against the capacity and quota that reservations need.

Free capacity and quota fall only when a reservation starts. So an extension is checked at its own
beginning and at each later start, and stops at the first of those at which a reservation would go short.

For example, a node has 8 cores, of which 6 are reserved from 14:00. Three allocations of one core
end then. The first two can be extended without an end, and the third conflicts at 14:00.

Plans are ignored: a pending request has no right to end running work.
"""

from collections.abc import Iterator
from functools import cache, partial
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import GPU_COLUMN
from raftalloc.core.placement.reservations import charged_at
from raftalloc.core.placement.timeline import CapacityProfile, build_profile
from raftalloc.core.quota import checks
from raftalloc.core.quota.model_usage import Parts, reserved_columns, unreserved_charges
from raftalloc.core.scheduler.backfill.planned_quota import bounded_quotas
from raftalloc.core.state.reservations.bookings import FOREVER_MS, BookingColumns
from raftalloc.core.state.root import State


class Limit(NamedTuple):
    """The time until which an allocation can run, and the reservation that needs it then, or 0."""

    until_ms: int
    reservation_id: int = 0


UNLIMITED: Final = Limit(FOREVER_MS)


class LimitingSlot(NamedTuple):
    """The `Booking.slot` that limits an extension, on either a fleet row or a quota row."""

    limit: Limit
    slot: int
    supplier: int = -1
    quota: int = -1


class _Use(NamedTuple):
    """An allocation's amount of one `Booking.slot` on a fleet row."""

    supplier: int
    slot: int
    amount: int


class ExtensionTrial:
    """Tentative extensions of some allocation `rows`. Valid only while the state is unchanged."""

    def __init__(self, state: State, rows: Column) -> None:
        self._state = state
        ends = state.allocations.table.columns["ends_ms"][rows]
        self._from_times = np.unique(np.maximum(ends, state.now_ms))
        self._suppliers: dict[int, tuple[BookingColumns, CapacityProfile]] = {}
        self._quota_times = self._times_with(state.reservations.bookings.starts())
        # The usage that extensions add at each of those times, by quota row and kind column.
        self._added: dict[tuple[int, int], Column] = {}
        self._charged_at = cache(partial(charged_at, state))
        self._quota_bookings = cache(self._find_quota_bookings)

    def extend(self, row: int, ceiling_ms: int) -> Limit:
        """Extend an allocation as far as reservations allow, up to `ceiling_ms`."""
        shortage = self.shortage(row, ceiling_ms)
        limit = shortage.limit if shortage else Limit(ceiling_ms)
        self._take(row, self._from_ms(row), limit.until_ms, +1)
        return limit

    def shortage(self, row: int, until_ms: int) -> LimitingSlot | None:
        """Return the earliest shortage that keeps an allocation from running until a time."""
        work.spend(40)
        from_ms = self._from_ms(row)
        searches = [partial(self._capacity_shortage, use) for use in self._uses(row)]
        searches += [partial(self._quota_shortage, row, *part) for part in self._charges(row)]
        earliest = None
        for search in searches:
            if shortage := search(from_ms, until_ms):
                earliest = shortage
                until_ms = shortage.limit.until_ms
        return earliest

    def end_early(self, row: int, at_ms: int, sign: int) -> None:
        """Count an allocation that has no extension as gone from a time on (+1), or undo that (-1)."""
        self._take(row, at_ms, self._state.allocations.get(row, "ends_ms") or FOREVER_MS, -sign)

    def shorten(self, row: int, old: Limit, new: Limit) -> None:
        """Undo the part of an extension that lies beyond a new limit."""
        self._take(row, max(new.until_ms, self._from_ms(row)), old.until_ms, -1)

    def _from_ms(self, row: int) -> int:
        return max(self._state.allocations.get(row, "ends_ms"), self._state.now_ms)

    def _times_with(self, starts: Column) -> Column:
        return np.union1d(self._from_times, np.maximum(starts, self._state.now_ms))

    def _reserved_kinds(self, row: int) -> list[int]:
        """Return the kinds that a draw's own reservation covers during its extension."""
        state = self._state
        reservation = state.reservations.by_id.get(state.allocations.get(row, "reservation_id"))
        if reservation is None or reservation.until_ms <= self._from_ms(row):
            return []
        return reserved_columns(state, row)

    def _uses(self, row: int) -> Iterator[_Use]:
        state = self._state
        allocations = state.allocations
        reserved = self._reserved_kinds(row)
        for kind, amount, supplier in state.supplied_parts(row):
            if kind in reserved:
                continue
            yield _Use(supplier, kind, amount)
            for device in allocations.devices(row) if kind == GPU_COLUMN else ():
                yield _Use(supplier, ~device, allocations.get(row, "device_amount"))

    def _charges(self, row: int) -> Parts:
        """Return the amounts that an extension charges to a quota which may be short of them."""
        state = self._state
        quota = state.allocations.get(row, "quota")
        reserved = self._reserved_kinds(row)
        # After its window, a draw is charged to another quota, which is checked when it is detached.
        is_leaving = state.allocations.get(row, "reservation_id") and not reserved
        if is_leaving or state.is_uncharged(row):
            return []
        if not (state.quotas.lending.active or bounded_quotas(state, state.quotas.names[quota])):
            return []
        return unreserved_charges(state, row)

    def _spare(self, use: _Use) -> tuple[BookingColumns, Column, Column]:
        """Return the bookings on a supplier, its times, and a view of what one slot has left then."""
        state = self._state
        if use.supplier not in self._suppliers:
            bookings = state.reservations.bookings.on_row(use.supplier, state.now_ms)
            profile = build_profile(state, use.supplier, self._times_with(bookings.start_ms))
            self._suppliers[use.supplier] = bookings, profile
        bookings, (times, free, device_free) = self._suppliers[use.supplier]
        return bookings, times, free[:, use.slot] if use.slot >= 0 else device_free[:, ~use.slot]

    def _capacity_shortage(self, use: _Use, from_ms: int, until_ms: int) -> LimitingSlot | None:
        bookings, times, spare = self._spare(use)
        is_short = (spare < use.amount) & _within(times, from_ms, until_ms)
        for at_ms in work.counted(times[is_short].tolist(), 5):
            if needed_by := _latest_active(bookings.where(bookings.slot == use.slot), at_ms):
                return LimitingSlot(Limit(at_ms, needed_by), use.slot, supplier=use.supplier)
        return None

    def _quota_shortage(
        self, row: int, kind: int, amount: int, from_ms: int, until_ms: int
    ) -> LimitingSlot | None:
        state = self._state
        quota = state.allocations.get(row, "quota")
        charge = checks.Charge(state.quotas.names[quota], "", ((kind, amount),), 1, 0)
        times = self._quota_times
        for at_ms in work.counted(times[_within(times, from_ms, until_ms)].tolist(), 20):
            usage = partial(self._usage_at, at_ms)
            for rule in checks.reservation_headroom(state, charge, usage, lambda _: 0):
                # A reservation preempts for its agent's limit by itself.
                if rule.free >= amount or rule.rule == checks.AGENT:
                    continue
                if needed_by := _latest_active(self._quota_bookings(rule.row, kind), at_ms):
                    return LimitingSlot(Limit(at_ms, needed_by), kind, quota=rule.row)
        return None

    def _usage_at(self, at_ms: int, quota: int, kind: int) -> int:
        usage = checks.booked_peak(self._state, quota, kind, at_ms, at_ms + 1)
        usage += self._charged_at(quota, kind, at_ms)
        if (added := self._added.get((quota, kind))) is not None:
            usage += added.item(self._quota_times.searchsorted(at_ms))
        return usage

    def _find_quota_bookings(self, quota: int, kind: int) -> BookingColumns:
        """Return the bookings of one kind in a quota's subtree."""
        booked = self._state.reservations.bookings.columns
        booked = booked.where((booked.slot == kind) & (booked.amount > 0))
        owners = work.counted(np.unique(booked.quota).tolist(), 2)
        inside = [owner for owner in owners if self._state.quotas.in_subtree(owner, quota)]
        return booked.where(np.isin(booked.quota, inside))

    def _take(self, row: int, from_ms: int, until_ms: int, sign: int) -> None:
        """Add (+1) or remove (-1) an allocation's use during an interval."""
        for use in self._uses(row):
            _, times, spare = self._spare(use)
            spare[_within(times, from_ms, until_ms)] -= sign * use.amount
        times = self._quota_times
        for kind, amount in self._charges(row):
            for quota in self._state.quotas.chain(self._state.allocations.get(row, "quota")):
                added = self._added.setdefault((quota, kind), np.zeros_like(times))
                added[_within(times, from_ms, until_ms)] += sign * amount


def _within(times: Column, from_ms: int, until_ms: int) -> Mask:
    return (times >= from_ms) & (times < until_ms)


def _latest_active(bookings: BookingColumns, at_ms: int) -> int:
    """Return the reservation that started last of those that are active at a time, or 0."""
    active = bookings.where((bookings.start_ms <= at_ms) & (bookings.end_ms > at_ms))
    if not len(active.start_ms):
        return 0
    return int(active.reservation_id[active.start_ms == active.start_ms.max()].min())
