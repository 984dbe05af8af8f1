"""Change the size or the end of a booked reservation in place, with the rule `bookings_change_in_place`.

It keeps its ID, its start, its suppliers and its draws. Only what it adds must be free, so a change that
only shrinks it always fits:

    start               old end        new end
      |-- added amounts --|-- everything --|
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.decide import renewal
from raftalloc.core.decide.reservations.fallbacks import fallback_ids
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import ALL_NODES, Reserve
from raftalloc.core.model.events import Event, Renewed, ReservationChanged
from raftalloc.core.model.quantities import GPU, NODE, Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import split_gpu
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.reservations import compile_reserved, reserve_providers
from raftalloc.core.preemption.imposed_ends import own_end_ms
from raftalloc.core.preemption.notices import build_spared_event
from raftalloc.core.scheduler.reservations.booking.search import (
    Plan,
    Planner,
    check_reservation_limit,
)
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State

NOW_MS: Final = 10_000
"""A start this near means "now", to which clients add a lead time."""


@dataclass(frozen=True, slots=True)
class Change:
    """The new amounts and end of the nodes that stay, the nodes that go, and those that are added."""

    kept: list[ReservationChanged]
    dropped: list[Reservation]
    added: Plan


def count_draws(state: State, group: list[Reservation]) -> int:
    draws = state.allocations.by_reservation
    return sum(len(draws.get(reservation.event.reservation_id, ())) for reservation in group)


def in_use_rejection(state: State, command: Reserve, group: list[Reservation]) -> Rejection:
    numbers = (("allocations", count_draws(state, group)),)
    return Rejection(
        rejections.RESERVATION_IN_USE, "name", command.name or str(command.changed_id), numbers
    )


def applies(state: State, old: Reserve, new: Reserve, group: list[Reservation]) -> bool:
    """Return whether two definitions of a booked single window differ only in size and end."""
    if not (state.rules.bookings_change_in_place and group) or old.cron or old.trigger:
        return False
    is_late = _is_late(state, group)
    if not (is_late or all(all(reservation.event.suppliers) for reservation in group)):
        return False
    if group[0].open or is_late:
        keeps_start = new.start_ms <= state.now_ms + NOW_MS
    else:
        keeps_start = new.start_ms == group[0].event.start_ms and not new.earliest
    if count_draws(state, group):  # Another process may make the change.
        old = replace(old, agent_id=new.agent_id, workflow_id=new.workflow_id)
    return keeps_start and _settings(state, old) == _settings(state, new)


def _is_late(state: State, group: list[Reservation]) -> bool:
    return state.rules.late_bookings_shorten and state.reservations.is_late(group[0], state.now_ms)


def _settings(state: State, command: Reserve) -> tuple[Reserve, bool, bool, bool]:
    """Return what a change in place must keep."""
    rest = replace(
        command,
        demand=(),
        nodes=0,
        start_ms=0,
        duration_ms=0,
        earliest=False,
        tentative=False,
        overrides_owner=False,
        limited_protection=False,
        owner="",
        changed_id=0,
    )
    needs_node = any(state.kinds.scope(kind) == NODE for kind, _ in command.demand)
    return rest, not command.demand, command.nodes == ALL_NODES, needs_node


def plan_change(
    state: State, planner: Planner, command: Reserve, group: list[Reservation], end_ms: int
) -> Change | Rejection:
    """Plan the change on free capacity, or else on that of the work which it may preempt."""
    count = len(group) if command.nodes == ALL_NODES else command.nodes
    if _is_late(state, group):
        return _shrink_late(command, group, count, end_ms)
    drawn_first = sorted(group, key=lambda reservation: not count_draws(state, [reservation]))
    kept = drawn_first[:count]
    dropped = drawn_first[count:]
    if count_draws(state, dropped) or not all(_covers_draws(state, command, each) for each in kept):
        return in_use_rejection(state, command, group)
    if any(_cuts_extension(state, reservation, end_ms) for reservation in kept):
        return in_use_rejection(state, command, group)
    if rejection := check_reservation_limit(state, count - len(group)):
        return rejection
    search = _Search(state, planner, command, kept, end_ms)
    change = search.place(count, ended=None)
    if isinstance(change, Rejection) and len(planner.evictable):
        change = search.place(count, planner.evictable)
    if isinstance(change, Rejection):
        return change
    return search.check_quota(group, change) or replace(change, dropped=dropped)


def _shrink_late(
    command: Reserve, group: list[Reservation], count: int, end_ms: int
) -> Change | Rejection:
    """Plan a change that adds nothing to a late reservation. It keeps its turn, and still has no suppliers."""
    if count > len(group) or end_ms > group[0].until_ms:
        return _shortage("quota", "")
    stored_end_ms = 0 if end_ms == FOREVER_MS else end_ms
    changes = []
    for reservation in work.counted(group[:count]):
        booking = reservation.event
        demand = command.demand or booking.demand
        if Counter(dict(demand)) - Counter(dict(booking.demand)):
            return _shortage("quota", "")
        suppliers = ("",) * len(demand)
        changes.append(
            ReservationChanged(
                booking.reservation_id, demand, suppliers, (), stored_end_ms, booking.demand
            )
        )
    return Change(changes, group[count:], Plan(group[0].event.start_ms, end_ms, []))


def _covers_draws(state: State, command: Reserve, reservation: Reservation) -> bool:
    """Return whether the new amounts hold all that is drawn, and add no kind that a draw has."""
    amounts = dict(command.demand or reservation.event.demand)
    drawn = Counter(dict(reservation.event.demand)) - Counter(reservation.remaining)
    if reservation.open and any(amounts.get(kind, 0) < amount for kind, amount in drawn.items()):
        return False
    unreserved = (state.kinds.names[slot] for _, slot, _ in reservation.unreserved if slot >= 0)
    return amounts.keys().isdisjoint(unreserved)


def _cuts_extension(state: State, reservation: Reservation, end_ms: int) -> bool:
    """Return whether an unnamed draw would lose time that its holder added, which only its end records."""
    get = state.allocations.get
    rows = state.allocations.by_reservation.get(reservation.event.reservation_id, ())
    return any(
        get(row, "shared_draw") and get(row, "ends_ms") > max(end_ms, own_end_ms(state, row))
        for row in work.counted(rows, 5)
    )


class _Search:
    """Places one change. The state must not change during use."""

    def __init__(
        self, state: State, planner: Planner, command: Reserve, kept: list[Reservation], end_ms: int
    ) -> None:
        self._state = state
        self._planner = planner
        self._command = command
        self._kept = kept
        self._start_ms = max(kept[0].event.start_ms, state.now_ms)
        self._old_end_ms = kept[0].until_ms
        self._end_ms = end_ms

    def place(self, count: int, ended: Column | None) -> Change | Rejection:
        capacity = self._capacity(ended)
        changes = []
        for reservation in work.counted(self._kept):
            changed = self._resize(reservation, capacity)
            if isinstance(changed, Rejection):
                return changed
            changes.append(changed)
        taken = [self._state.fleet.row(each.event.node_id) for each in self._kept]
        slots = self._planner.place_apart(capacity, count - len(changes), taken)
        if len(changes) + len(slots) < count:
            numbers = ("members", count), ("nodes_able", len(changes) + len(slots))
            return Rejection(rejections.NO_CAPACITY, "nodes", "", numbers)
        return Change(changes, [], Plan(self._kept[0].event.start_ms, self._end_ms, slots))

    def check_quota(self, group: list[Reservation], change: Change) -> Rejection | None:
        """Check the added amounts until the old end, and all amounts after it."""
        state = self._state
        before: Counter[str] = Counter()
        after = Counter(dict(self._planner.model_amounts(change.added.slots)))
        for reservation in work.counted(group, 10):
            before.update(_charges(state, reservation))
        for reservation, changed in zip(work.counted(self._kept, 10), change.kept, strict=True):
            after.update(_charges(state, replace(reservation, event=changed.of(reservation.event))))
        for resources, _ in change.added.slots:
            after.update(dict(state.kinds.with_sums(resources)))
        # Once it is open, a reservation no longer preempts for quota.
        planner = self._planner.without_preemption() if group[0].open else self._planner
        intervals = (
            (after - before, self._start_ms, min(self._old_end_ms, self._end_ms)),
            (after, self._old_end_ms, self._end_ms),
        )
        for amounts, from_ms, until_ms in intervals:
            if amounts and from_ms < until_ms:
                demand = tuple(sorted(amounts.items()))
                if rejection := planner.check_quota([demand], from_ms, until_ms):
                    return rejection
        return None

    def _capacity(self, ended: Column | None) -> FreeCapacity:
        """Return what the reservation can have throughout its new window, including what it has now."""
        state = self._state
        bookings = [
            each for kept in work.counted(self._kept, 5) for each in state.to_bookings(kept)
        ]
        until_ms = min(self._old_end_ms, self._end_ms)
        capacity = self._planner.capacity(self._start_ms, until_ms, ended)
        np.maximum(capacity.free, 0, out=capacity.free)
        np.maximum(capacity.device_free, 0, out=capacity.device_free)
        for booking in work.counted(bookings, 2):
            if booking.row >= 0:
                capacity.add_to_slot(booking.row, booking.slot, booking.amount)
        if self._end_ms > self._old_end_ms:
            later = self._planner.capacity(self._old_end_ms, self._end_ms, ended)
            np.minimum(capacity.free, later.free, out=capacity.free)
            np.minimum(capacity.device_free, later.device_free, out=capacity.device_free)
        return capacity

    def _resize(
        self, reservation: Reservation, capacity: FreeCapacity
    ) -> ReservationChanged | Rejection:
        """Fit one node's new amounts on its suppliers, and subtract them from `capacity`."""
        state = self._state
        booking = reservation.event
        demand = self._command.demand or booking.demand
        suppliers = tuple(self._supplier(reservation, capacity, *part) for part in demand)
        devices = self._devices(reservation, capacity, dict(demand).get(GPU, 0))
        for (kind, _), supplier in zip(demand, suppliers, strict=True):
            if not supplier or (kind == GPU and not devices):
                return _shortage(kind, booking.node_id if supplier else "")
        end_ms = 0 if self._end_ms == FOREVER_MS else self._end_ms
        changed = ReservationChanged(
            booking.reservation_id, demand, suppliers, devices, end_ms, booking.demand
        )
        # The bookings include the kinds that its draws took from the fleet, which last as long.
        for need in state.to_bookings(replace(reservation, event=changed.of(booking))):
            if need.row < 0:
                continue
            if capacity.of_slot(need.row, need.slot) < need.amount:
                kind = state.kinds.names[need.slot] if need.slot >= 0 else GPU
                return _shortage(kind, state.fleet.ids[need.row])
            capacity.add_to_slot(need.row, need.slot, -need.amount)
        return changed

    def _supplier(
        self, reservation: Reservation, capacity: FreeCapacity, kind: str, amount: int
    ) -> str:
        """Return the supplier of a kind, or "" if it is new and no provider has room."""
        state = self._state
        if state.kinds.scope(kind) == NODE:
            return reservation.event.node_id
        if supplier := reservation.supplier(kind):
            return supplier
        demand = compile_reserved(state, self._command, ((kind, amount),))
        assert isinstance(demand, Demand), "a reservation has an unknown resource kind"
        rows = reserve_providers(state, capacity, demand)
        return state.fleet.ids[rows[state.kinds.column(kind)]] if rows else ""

    def _devices(self, reservation: Reservation, capacity: FreeCapacity, gpu: int) -> Vector:
        """Choose the cards: those with draws, then its other ones, then free ones. Empty if too few fit."""
        if not gpu:
            return ()
        fleet = self._state.fleet
        node = fleet.row(reservation.event.node_id)
        units, count = split_gpu(gpu)
        own = {int(device): amount for device, amount in reservation.event.devices}
        drawn = [device for device, left in reservation.devices.items() if left < own[device]]
        sizes = fleet.size_constraints(self._command.constraints)
        is_usable = fleet.model_mask(self._command.gpu_models, sizes=sizes)[node]
        is_usable = is_usable & (capacity.device_free[node] >= units)
        preferred = dict.fromkeys((*drawn, *own, *range(len(is_usable))))
        chosen = [device for device in preferred if is_usable[device]][:count]
        if len(chosen) < count or not all(device in chosen for device in drawn):
            return ()
        return tuple((str(device), units) for device in sorted(chosen))


def _shortage(kind: str, supplier: str) -> Rejection:
    subject = f"{kind} on {supplier}" if supplier else kind
    return Rejection(rejections.NO_CAPACITY, "name", subject)


def _charges(state: State, reservation: Reservation) -> Counter[str]:
    """Return what a reservation counts against its quota, by kind."""
    charges: Counter[str] = Counter()
    for booking in state.to_bookings(reservation):
        if booking.slot >= 0:
            charges[state.kinds.names[booking.slot]] += booking.amount
    return charges


def move_draw_ends(state: State, reservation: Reservation, old_end_ms: int) -> Iterator[Event]:
    """Make the draws follow a changed window. `preemption.imposed_ends` extends those that it ends."""
    get = state.allocations.get
    reservation_id = reservation.event.reservation_id
    for allocation_id in work.counted(state.allocations.ids_in_reservation(reservation_id), 20):
        row = state.allocations.row(allocation_id)
        ends_ms = get(row, "ends_ms") or FOREVER_MS
        if get(row, "preemptor") == reservation_id and get(row, "preempt_ms") >= old_end_ms:
            yield build_spared_event(state, allocation_id)  # Its notice was for the old end.
        if ends_ms > reservation.until_ms:
            yield _build_end(state, row, reservation.until_ms)
        elif ends_ms == old_end_ms and not get(row, "end_imposed"):
            new_ms = min(own_end_ms(state, row), reservation.until_ms)
            if new_ms > ends_ms and not _is_refused(state, row, ends_ms, new_ms):
                yield _build_end(state, row, new_ms)


def move_fallback_ends(state: State, reservation: Reservation, old_end_ms: int) -> Iterator[Event]:
    """Make the named draws on other nodes follow a changed window, if their nodes and quotas allow."""
    for allocation_id in work.counted(fallback_ids(state, reservation), 20):
        row = state.allocations.row(allocation_id)
        ends_ms = state.allocations.get(row, "ends_ms") or FOREVER_MS
        new_ms = state.latest_end_ms(row)
        is_cut = new_ms == reservation.until_ms < ends_ms <= old_end_ms
        is_longer = ends_ms == old_end_ms < new_ms < FOREVER_MS
        if is_cut or (is_longer and not _is_refused(state, row, ends_ms, new_ms)):
            yield _build_end(state, row, new_ms)


def _is_refused(state: State, row: int, ends_ms: int, new_ms: int) -> bool:
    """Return whether a budget or a maximum duration forbids a draw's later end."""
    return new_ms < FOREVER_MS and bool(renewal.check_extension(state, row, ends_ms, new_ms))


def _build_end(state: State, row: int, end_ms: int) -> Renewed:
    """Build the event for a new end. A lease that the old end had cut short is restored."""
    get = state.allocations.get
    expires_ms = get(row, "expires_ms")
    if expires_ms and expires_ms == get(row, "ends_ms"):
        expires_ms = max(expires_ms, state.now_ms + get(row, "lease_ttl_ms"))
    return Renewed(get(row, "id"), min(expires_ms, end_ms), 0 if end_ms == FOREVER_MS else end_ms)
