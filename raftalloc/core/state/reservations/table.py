"""Reservations: capacity guaranteed for a time window.

A reservation is bound to suppliers and GPUs when it is created. While upcoming it holds nothing,
but placement rejects grants that would still need that capacity when the window opens. Once open,
its whole demand is held. Only requests that name the reservation, or whose quota it is shared with,
can use it. When the window closes, their allocations end or are detached, and the rest is freed.

A reservation group has one `Reservation` per node, all with the same window. A
single reservation is a group of one. `decide.reservations.guarantees` handles the reservations at
risk. A `node_id` parameter can name any supplier. A template books a group for each of its windows.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import (
    AWAITING_QUOTA,
    CORDONED,
    READY,
    ReservationAtRisk,
    ReservationChanged,
    ReservationMade,
    ReservationMoved,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.reservations.bookings import FOREVER_MS, Booking, BookingColumns, Bookings

RESERVATIONS_MAX = 4096
"""Maximum upcoming and open reservations, counting each node, which bounds the work per decision."""
DISTANT_MS = 600_000
"""A request without a duration may run until a reservation that is at least this far away."""
SERVING_STATES = (READY, CORDONED)
"""Node states in which reservations can open and be used. A cordon honours existing reservations."""


@dataclass(slots=True)
class Reservation:
    """An upcoming or open reservation.

    A supplier ID is "" while the reservation is at risk. The amounts below are set once it is open.

    Attributes:
        event: Its settings. `Reservations.move` keeps the suppliers and demand in it up to date.
        index: The log index at which it was made.
        remaining: Undrawn units by kind, in demand order. The quota is charged for these.
        devices: Units held on its node, by GPU number.
        held: Units held on its suppliers, by kind. Derived. It equals `remaining`, except after a
            move: it then also keeps room for the draws left on the old supplier, so that they can be
            replaced.
        unreserved: Units of kinds that it does not reserve, which its draws took from the fleet, by
            (fleet row, `Booking.slot`, end). Forecasts count them as returned at that end, or when the
            window closes. Derived.
        check_ms: When to retry its placement or look for allocations to preempt, or 0.
        changed_index: The log index of its last change in place, if no template records that, or 0.
        left_behind: Reserved units that its draws hold on other suppliers than its own, by (kind column,
            fleet row). Derived.
        missing_classes: The price class at which each kind without a supplier stays committed.
        repriced_ms: The last time after its start at which its suppliers or billed amounts changed, or 0.
    """

    event: ReservationMade
    index: int
    open: bool
    remaining: dict[str, int]
    devices: dict[int, int]
    held: dict[str, int] = field(default_factory=dict)
    check_ms: int = 0
    unreserved: Counter[tuple[int, int, int]] = field(default_factory=Counter)
    changed_index: int = 0
    left_behind: dict[tuple[int, int], int] = field(default_factory=dict)
    missing_classes: dict[str, str] = field(default_factory=dict)
    repriced_ms: int = 0

    @property
    def until_ms(self) -> int:
        """The end of its window, or `FOREVER_MS` for a standing reservation."""
        return self.event.end_ms or FOREVER_MS

    @property
    def group_id(self) -> int:
        """The ID of its group's first reservation, which may be itself."""
        return self.event.group_id or self.event.reservation_id

    def rank(self) -> tuple[int, int]:
        """Return a sort key that puts the highest priority first, then the oldest."""
        return -self.event.priority, self.event.reservation_id

    def overlaps(self, start_ms: int, end_ms: int) -> bool:
        return self.event.start_ms < end_ms and start_ms < self.until_ms

    def has_device(self, node_id: str, device: int) -> bool:
        """Return whether this open reservation is bound to a GPU."""
        return node_id == self.event.node_id and device in self.devices

    def supplier_ids(self) -> list[str]:
        """Return the distinct nodes and providers that it is bound to."""
        return [supplier for supplier in dict.fromkeys(self.event.suppliers) if supplier]

    def supplier(self, kind: str) -> str:
        """Return the ID of the node or provider that supplies a kind, or "" if none does."""
        for (name, _), supplier in zip(self.event.demand, self.event.suppliers, strict=True):
            if name == kind:
                return supplier
        return ""


class GroupAmounts:
    """A group's amounts as one array per kind, so that a draw need not visit each node. Derived.

    Attributes:
        reserved: Units by kind, with one entry per node.
        remaining: The undrawn units of the open ones.
        drawn_ids: The reservations that have draws.
    """

    def __init__(self, reservations: list[Reservation]) -> None:
        self._reservations = reservations
        self._positions = {
            reservation.event.reservation_id: position
            for position, reservation in enumerate(reservations)
        }
        self.reserved: dict[str, Column] = {}
        self.remaining: dict[str, Column] = {}
        self.drawn_ids: dict[int, None] = {}
        self._most_remaining: dict[str, int] | None = None
        for position, reservation in enumerate(work.counted(reservations, 5)):
            for kind, amount in reservation.event.demand:
                if kind not in self.reserved:
                    self.reserved[kind] = np.zeros(len(reservations), np.int64)
                    self.remaining[kind] = np.zeros(len(reservations), np.int64)
                self.reserved[kind][position] = amount
            self.update(reservation)

    def update(self, reservation: Reservation) -> None:
        """Copy a reservation's remaining units."""
        event = reservation.event
        self._most_remaining = None
        for kind, amount in reservation.remaining.items():
            self.remaining[kind][self._positions[event.reservation_id]] = amount
        if reservation.open and reservation.remaining != dict(event.demand):
            self.drawn_ids[event.reservation_id] = None
        else:
            self.drawn_ids.pop(event.reservation_id, None)

    def remove(self, reservation_id: int) -> None:
        """Zero a reservation's entries, so that the others keep their positions."""
        self._most_remaining = None
        for amounts in (*self.reserved.values(), *self.remaining.values()):
            amounts[self._positions[reservation_id]] = 0

    def most_remaining(self) -> dict[str, int]:
        """Return the largest remainder of each kind on any one node."""
        if self._most_remaining is None:
            self._most_remaining = {
                kind: int(amounts.max()) for kind, amounts in self.remaining.items()
            }
        return self._most_remaining

    def may_fit(self, resources: Iterable[tuple[str, int]]) -> bool:
        """Return False if some amount exceeds what remains on every node.

        True does not prove a fit, because the largest remainders may be on different nodes.
        """
        most = self.most_remaining()
        return all(amount <= most.get(kind, 0) for kind, amount in resources)

    def fitting(self, resources: Vector, *, if_undrawn: bool) -> Iterator[tuple[Reservation, int]]:
        """Yield the reservations whose amounts cover `resources`, and how many times, by ID.

        With `if_undrawn`, compare with the full reserved amounts instead of the remaining ones.
        """
        amounts = self.reserved if if_undrawn else self.remaining
        work.spend(10 + len(self._reservations) // 100)
        if all(kind in amounts for kind, _ in resources):
            # For each node, the number of copies that its scarcest kind allows.
            counts = np.minimum.reduce([amounts[kind] // amount for kind, amount in resources])
            for position in np.flatnonzero(counts > 0).tolist():
                yield self._reservations[position], counts.item(position)


class Group:
    """The reservations that were booked together, one per node.

    Attributes:
        by_id: Its reservations, in ID order.
        usage: Drawn units by agent type and kind column, or None until they are needed. Derived.
    """

    def __init__(self) -> None:
        self.by_id: dict[int, Reservation] = {}
        self.usage: dict[str, Counter[int]] | None = None
        self._amounts: GroupAmounts | None = None

    @property
    def first(self) -> Reservation:
        """The first reservation. All have the same owner, window and settings."""
        return next(iter(self.by_id.values()))

    @property
    def amounts(self) -> GroupAmounts:
        if self._amounts is None:
            self._amounts = GroupAmounts(list(self.by_id.values()))
        return self._amounts

    def add(self, reservation: Reservation) -> None:
        self.by_id[reservation.event.reservation_id] = reservation
        self._amounts = None

    def remove(self, reservation_id: int) -> None:
        del self.by_id[reservation_id]
        if self._amounts is not None:
            self._amounts.remove(reservation_id)

    def update(self, reservation: Reservation) -> None:
        """Note a change to a reservation's remaining units."""
        if self._amounts is not None:
            self._amounts.update(reservation)

    def count_draw(self, agent_type: str, amounts: dict[int, int]) -> None:
        """Add signed amounts to `usage`, unless it is None. A release is negative."""
        if self.usage is not None:
            used = self.usage.setdefault(agent_type, Counter())
            used.update(amounts)
            if not any(used.values()):
                del self.usage[agent_type]


class Reservations:
    """Upcoming and open reservations by ID.

    A reservation passes through `add`, `open` and `remove`, and may `move` at any time in between.
    Each step updates its group, the indexes by supplier, and `bookings`, which has the reserved
    amounts as arrays.

    Attributes:
        at_risk: The reason for each reservation that lacks a supplier.
        idle_since_ms: Since when each open group with an idle timeout has had no draws.
        groups: Groups by the ID of their first reservation. Derived.
        by_payer: Reservation IDs by agent type, without maintenance windows. Derived.
        shared: By quota name, the IDs of the open groups that its subtree may draw from. Derived.
        shared_later: Likewise for the upcoming groups.
        has_sharing_changed: Whether pending requests must be offered the open groups again. Derived.
        changed_window: The first and last time of the imposed ends that are due for a review, which also
            covers those that are near. None if no review is due. Derived.
    """

    def __init__(self, to_bookings: Callable[[Reservation], list[Booking]]) -> None:
        self.by_id: dict[int, Reservation] = {}
        self.bookings = Bookings()
        self.at_risk: dict[int, ReservationAtRisk] = {}
        self.idle_since_ms: dict[int, int] = {}
        self.shared: dict[str, dict[int, None]] = {}
        self.shared_later: dict[str, dict[int, None]] = {}
        self.has_sharing_changed = True
        self.changed_window: tuple[int, int] | None = None
        self.groups: dict[int, Group] = {}
        self.by_payer: dict[str, dict[int, None]] = {}
        self._by_agent: dict[str, dict[int, None]] = {}  # Reservation IDs.
        self._by_template: dict[int, dict[int, None]] = {}  # Group IDs.
        self._to_bookings = to_bookings  # From `State`, which knows the fleet, kinds and quotas.
        self._upcoming_by_supplier: dict[str, dict[int, None]] = {}
        self._open_by_supplier: dict[str, dict[int, None]] = {}
        self._maintenance_by_supplier: dict[str, dict[int, None]] = {}
        self._upcoming_count = 0

    def add(self, event: ReservationMade, index: int) -> Reservation:
        """Add an upcoming reservation."""
        reservation = Reservation(event, index, open=False, remaining={}, devices={})
        self.by_id[event.reservation_id] = reservation
        if reservation.group_id not in self.groups:
            self.groups[reservation.group_id] = Group()
            for tenant in event.shared_with:
                self.shared_later.setdefault(tenant, {})[reservation.group_id] = None
        self.groups[reservation.group_id].add(reservation)
        if event.maintenance:
            self._maintenance_by_supplier.setdefault(event.suppliers[0], {})[
                event.reservation_id
            ] = None
        else:
            self._by_agent.setdefault(event.agent_id, {})[event.reservation_id] = None
            self.by_payer.setdefault(event.agent_type, {})[event.reservation_id] = None
        if event.template_id:
            self._by_template.setdefault(event.template_id, {})[reservation.group_id] = None
        self._link(reservation)
        return reservation

    def move(self, event: ReservationMoved) -> None:
        """Bind a reservation to other suppliers, and shrink it by the event's `reduced_by`, if any."""
        reservation = self.by_id[event.reservation_id]
        self._unlink(reservation)
        reservation.event = replace(
            reservation.event,
            node_id=event.node_id,
            suppliers=event.suppliers,
            devices=event.devices,
            demand=event.reduce(reservation.event.demand),
        )
        if event.reduced_by:
            reservation.remaining = dict(event.reduce(reservation.remaining.items()))
            self.groups[reservation.group_id].add(reservation)  # Drops the cached amounts.
        self._link(reservation)
        if all(event.suppliers):  # Every kind has a supplier again.
            self.at_risk.pop(event.reservation_id, None)

    def change(self, event: ReservationChanged) -> None:
        """Give a reservation other amounts or another end."""
        reservation = self.by_id[event.reservation_id]
        self._unlink(reservation)
        reservation.event = event.of(reservation.event)
        if reservation.open and reservation.event.maintenance:
            reservation.remaining = dict.fromkeys(dict(event.demand), 0)
        elif reservation.open:
            reservation.remaining = event.undrawn(reservation.remaining)
        self.groups[reservation.group_id].add(reservation)  # Drops the cached amounts.
        self._link(reservation)

    def awaits_quota(self, reservation_id: int) -> bool:
        """Return whether a tentative reservation has yet to fit its quota."""
        risk = self.at_risk.get(reservation_id)
        return risk is not None and risk.reason == AWAITING_QUOTA

    def is_late(self, reservation: Reservation, now_ms: int) -> bool:
        """Return whether a reservation still awaits quota although its window has begun."""
        booking = reservation.event
        return booking.start_ms <= now_ms and self.awaits_quota(booking.reservation_id)

    def late_ids(self, now_ms: int) -> list[int]:
        """Return the sorted IDs of the late reservations."""
        at_risk = work.counted(self.at_risk, 1)
        return sorted(each for each in at_risk if self.is_late(self.by_id[each], now_ms))

    def yielding_quota_to(self, reservation: Reservation) -> list[int]:
        """Return the IDs of the reservations that await quota, and get it only after this one."""
        has_quota = not self.awaits_quota(reservation.event.reservation_id)
        awaiting = (
            self.by_id[each] for each in work.counted(self.at_risk, 1) if self.awaits_quota(each)
        )
        return [
            other.event.reservation_id
            for other in awaiting
            if other.group_id != reservation.group_id
            and (has_quota or other.rank() > reservation.rank())
        ]

    def put_at_risk(self, event: ReservationAtRisk) -> None:
        """Unbind a reservation from `event.node_id`, the node or provider that failed."""
        current = self.by_id[event.reservation_id].event
        suppliers = tuple(
            "" if supplier == event.node_id else supplier for supplier in current.suppliers
        )
        node_id = "" if current.node_id == event.node_id else current.node_id
        devices = current.devices if node_id else ()
        self.move(ReservationMoved(event.reservation_id, node_id, suppliers, devices))
        self.at_risk[event.reservation_id] = event

    def open(self, reservation_id: int) -> Reservation:
        """Open a reservation, making its whole demand available."""
        reservation = self.by_id[reservation_id]
        self._unlink(reservation)
        reservation.open = True
        reservation.remaining = dict(reservation.event.demand)
        if reservation.event.maintenance:  # Nothing can be drawn, and no quota is charged.
            reservation.remaining = dict.fromkeys(reservation.remaining, 0)
        reservation.held = dict(reservation.event.demand)
        # The event stores GPU numbers as strings.
        reservation.devices = {int(device): amount for device, amount in reservation.event.devices}
        self._link(reservation)
        self.groups[reservation.group_id].update(reservation)
        for tenant in reservation.event.shared_with:
            _discard(self.shared_later, tenant, reservation.group_id)
            self.shared.setdefault(tenant, {})[reservation.group_id] = None
        return reservation

    def remove(self, reservation_id: int) -> None:
        reservation = self.by_id.pop(reservation_id)
        self._unlink(reservation)
        self.at_risk.pop(reservation_id, None)
        event = reservation.event
        group_id = reservation.group_id
        _discard(self._by_agent, event.agent_id, reservation_id)
        _discard(self.by_payer, event.agent_type, reservation_id)
        _discard(self._maintenance_by_supplier, event.suppliers[0], reservation_id)
        self.groups[group_id].remove(reservation_id)
        if not self.groups[group_id].by_id:
            del self.groups[group_id]
            self.idle_since_ms.pop(group_id, None)
            _discard(self._by_template, event.template_id, group_id)
            for tenant in event.shared_with:
                _discard(self.shared, tenant, group_id)
                _discard(self.shared_later, tenant, group_id)

    def group(self, group_id: int) -> list[Reservation]:
        """Return the reservations of a group, in ID order."""
        return list(self.groups[group_id].by_id.values()) if group_id in self.groups else []

    def group_ids(self) -> list[int]:
        return sorted(self.groups)

    def booked_by(self, template_id: int) -> list[list[Reservation]]:
        """Return the groups that a recurring or conditional reservation has booked, by start."""
        groups = map(self.group, self._by_template.get(template_id, ()))
        return sorted(groups, key=lambda group: _by_start(group[0]))

    def find_group(self, reservation_id: int) -> Group | None:
        """Return the group that an ID stands for. For a template, that is its earliest group."""
        if reservation_id in self.by_id:
            return self.groups[self.by_id[reservation_id].group_id]
        # Otherwise it names a template, or a group whose first reservation has ended.
        group_ids = work.counted(self._by_template.get(reservation_id, (reservation_id,)), 1)
        groups = (self.groups[group_id] for group_id in group_ids if group_id in self.groups)
        return min(groups, key=lambda group: _by_start(group.first), default=None)

    def resolve(self, reservation_id: int) -> list[Reservation]:
        """Return the reservations of `find_group`, or none."""
        group = self.find_group(reservation_id)
        return list(group.by_id.values()) if group else []

    def idle_deadline_ms(self, group_id: int) -> int:
        """Return when an unused group ends, or 0. The timer is off while the group is at risk."""
        if group_id not in self.idle_since_ms:
            return 0
        group = self.groups[group_id]
        if not self.at_risk.keys().isdisjoint(group.by_id.keys()):
            return 0
        return self.idle_since_ms[group_id] + group.first.event.idle_ms

    def bookings_of(self, agent_id: str, column: int) -> BookingColumns:
        """Return an agent's upcoming and open bookings of the kind in `column`."""
        ids = np.fromiter(self._by_agent.get(agent_id, ()), np.int64)
        columns = self.bookings.columns
        work.spend(50 + len(columns.slot) // 20)
        entries = np.flatnonzero(columns.slot == column)
        return self.bookings.select(entries[np.isin(columns.reservation_id[entries], ids)])

    def any_upcoming_on(self, node_id: str) -> bool:
        return node_id in self._upcoming_by_supplier

    def any_upcoming(self) -> bool:
        return self._upcoming_count > 0

    def upcoming_suppliers(self) -> Collection[str]:
        """Return the IDs of the suppliers that have upcoming reservations."""
        return self._upcoming_by_supplier

    def upcoming_on(self, node_id: str) -> list[Reservation]:
        """Return a supplier's upcoming reservations, sorted by start time."""
        if node_id not in self._upcoming_by_supplier:
            return []
        upcoming = [
            self.by_id[reservation_id] for reservation_id in self._upcoming_by_supplier[node_id]
        ]
        return sorted(upcoming, key=_by_start)

    def upcoming(self) -> list[Reservation]:
        """Return all upcoming reservations, sorted by start time."""
        return sorted(
            (reservation for reservation in self.by_id.values() if not reservation.open),
            key=_by_start,
        )

    def on_supplier(self, node_id: str) -> list[Reservation]:
        """Return a supplier's upcoming and open reservations, sorted by ID."""
        ids = *self._upcoming_by_supplier.get(node_id, ()), *self._open_by_supplier.get(node_id, ())
        return [self.by_id[reservation_id] for reservation_id in sorted(ids)]

    def booked_on(self, node_id: str) -> list[Reservation]:
        """Return `on_supplier` without the maintenance windows."""
        return [each for each in self.on_supplier(node_id) if not each.event.maintenance]

    def in_way_of(self, window: Reservation) -> list[Reservation]:
        """Return the reservations that need a node during its maintenance window, in order of rank."""
        others = work.counted(self.booked_on(window.event.suppliers[0]), 2)
        overlapping = (
            each for each in others if each.overlaps(window.event.start_ms, window.until_ms)
        )
        return sorted(overlapping, key=Reservation.rank)

    def maintenance_on(self, node_id: str) -> list[Reservation]:
        """Return a supplier's maintenance windows, sorted by start time."""
        windows = (self.by_id[each] for each in self._maintenance_by_supplier.get(node_id, ()))
        return sorted(windows, key=_by_start)

    def has_maintenance(self) -> bool:
        return bool(self._maintenance_by_supplier)

    def maintenance_suppliers(self) -> list[str]:
        """Return the IDs of the suppliers that have maintenance windows, in order."""
        return sorted(self._maintenance_by_supplier)

    def update_bookings(self, reservation: Reservation) -> None:
        """Rewrite a reservation's entries in `bookings` after it has changed."""
        self.bookings.replace(reservation.event.reservation_id, self._to_bookings(reservation))

    def _link(self, reservation: Reservation) -> None:
        """Add a reservation to the indexes by supplier and to `bookings`."""
        reservation_id = reservation.event.reservation_id
        index = self._open_by_supplier if reservation.open else self._upcoming_by_supplier
        self._upcoming_count += not reservation.open
        for supplier in reservation.supplier_ids():
            index.setdefault(supplier, {})[reservation_id] = None
        self.update_bookings(reservation)

    def _unlink(self, reservation: Reservation) -> None:
        """Undo `_link`. Call it before changing the suppliers or `open`, which locate the entries."""
        reservation_id = reservation.event.reservation_id
        index = self._open_by_supplier if reservation.open else self._upcoming_by_supplier
        self._upcoming_count -= not reservation.open
        for supplier in reservation.supplier_ids():
            _discard(index, supplier, reservation_id)
        self.bookings.replace(reservation_id, ())


def _discard[Key](index: dict[Key, dict[int, None]], key: Key, value: int) -> None:
    """Remove a value from a key's set, and the key once its set is empty."""
    values = index.get(key, {})
    values.pop(value, None)
    if not values:
        index.pop(key, None)


def _by_start(reservation: Reservation) -> tuple[int, int]:
    return reservation.event.start_ms, reservation.event.reservation_id
