"""Reservations: capacity guaranteed for a time window.

A reservation is bound to suppliers and GPUs when it is created. While upcoming it holds nothing,
but placement rejects grants that would still need that capacity when the window opens. Once open,
its whole demand is held and only allocations that name the reservation can use it. When the window
closes, those allocations end and the remainder is freed.

A reservation of several nodes is a *group*: one `Reservation` per node, with consecutive IDs and the
same window. Any other reservation is a group of one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import TypeVar

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import (
    CORDONED,
    READY,
    ReservationAtRisk,
    ReservationMade,
    ReservationMoved,
)
from raftalloc.core.state.bookings import FOREVER_MS, Booking, Bookings

Key = TypeVar("Key")

RESERVATIONS_MAX = 4096
"""Maximum upcoming and open reservations, counting each node, which bounds the work per decision."""
DISTANT_MS = 600_000
"""A request without a duration may run until a reservation that is at least this far away."""
SERVING_STATES = (READY, CORDONED)
"""Node states in which reservations can open and be used. A cordon honours existing reservations."""


@dataclass(slots=True)
class Reservation:
    """An upcoming or open reservation.

    A supplier is empty while the reservation is at risk. The amounts below are set once it is open.

    Attributes:
        remaining: Undrawn units by kind, in demand order. The quota is charged for these.
        devices: Units held on its node, by GPU number.
        held: Units held on its suppliers, by kind. This derived value also covers draws that were
            left behind by a move, so that they can be replaced.
        check_ms: When to retry its placement or look for victims, or 0.
    """

    event: ReservationMade
    index: int
    open: bool
    remaining: dict[str, int]
    devices: dict[int, int]
    held: dict[str, int] = field(default_factory=dict)
    check_ms: int = 0

    @property
    def until_ms(self) -> int:
        """The end of its window, or `FOREVER_MS` for a standing reservation."""
        return self.event.end_ms or FOREVER_MS

    @property
    def group_id(self) -> int:
        return self.event.group_id or self.event.reservation_id

    def rank(self) -> tuple[int, int]:
        """Return a sort key that puts the highest priority first, then the oldest."""
        return -self.event.priority, self.event.reservation_id

    def has_device(self, node_id: str, device: int) -> bool:
        """Return whether this open reservation is bound to a GPU."""
        return node_id == self.event.node_id and device in self.devices

    def supplier_ids(self) -> list[str]:
        """Return the distinct nodes and providers that it is bound to."""
        return [supplier for supplier in dict.fromkeys(self.event.suppliers) if supplier]

    def supplier(self, kind: str) -> str:
        """Return the ID of the node or provider that supplies a kind."""
        for (name, _), supplier in zip(self.event.demand, self.event.suppliers, strict=True):
            if name == kind:
                return supplier
        raise KeyError(kind)


class Reservations:
    """Upcoming and open reservations by ID.

    Attributes:
        idle_since_ms: When each open group with an idle timeout last had no draws, while it has none.
        shared: The open reservations that each quota subtree may draw from. Derived.
        has_sharing_changed: Whether pending requests must be offered those again. Derived.
    """

    def __init__(self, to_bookings: Callable[[Reservation], list[Booking]]) -> None:
        self.by_id: dict[int, Reservation] = {}
        self.bookings = Bookings()
        self.at_risk: dict[int, ReservationAtRisk] = {}
        self.idle_since_ms: dict[int, int] = {}
        self.shared: dict[str, dict[int, None]] = {}
        self.has_sharing_changed = True
        self._groups: dict[int, dict[int, None]] = {}
        self._by_template: dict[int, dict[int, None]] = {}
        self._to_bookings = to_bookings
        self._upcoming_by_supplier: dict[str, dict[int, None]] = {}
        self._open_by_supplier: dict[str, dict[int, None]] = {}
        self._upcoming_count = 0

    def add(self, event: ReservationMade, index: int) -> Reservation:
        """Add an upcoming reservation."""
        reservation = Reservation(event, index, open=False, remaining={}, devices={})
        self.by_id[event.reservation_id] = reservation
        self._groups.setdefault(reservation.group_id, {})[event.reservation_id] = None
        if event.template_id:
            self._by_template.setdefault(event.template_id, {})[reservation.group_id] = None
        self._link(reservation)
        return reservation

    def move(self, event: ReservationMoved) -> None:
        """Bind a reservation to other suppliers."""
        reservation = self.by_id[event.reservation_id]
        self._unlink(reservation)
        reservation.event = replace(
            reservation.event,
            node_id=event.node_id,
            suppliers=event.suppliers,
            devices=event.devices,
        )
        self._link(reservation)
        if all(event.suppliers):
            self.at_risk.pop(event.reservation_id, None)

    def put_at_risk(self, event: ReservationAtRisk) -> None:
        """Unbind a reservation from the supplier that failed."""
        booking = self.by_id[event.reservation_id].event
        suppliers = tuple("" if each == event.node_id else each for each in booking.suppliers)
        node_id = "" if booking.node_id == event.node_id else booking.node_id
        devices = booking.devices if node_id else ()
        self.move(ReservationMoved(event.reservation_id, node_id, suppliers, devices))
        self.at_risk[event.reservation_id] = event

    def open(self, reservation_id: int) -> Reservation:
        """Open a reservation, making its whole demand available."""
        reservation = self.by_id[reservation_id]
        self._unlink(reservation)
        reservation.open = True
        reservation.remaining = dict(reservation.event.demand)
        reservation.held = dict(reservation.event.demand)
        reservation.devices = {int(device): amount for device, amount in reservation.event.devices}
        self._link(reservation)
        for tenant in reservation.event.shared_with:
            self.shared.setdefault(tenant, {})[reservation_id] = None
        return reservation

    def remove(self, reservation_id: int) -> None:
        reservation = self.by_id.pop(reservation_id)
        self._unlink(reservation)
        self.at_risk.pop(reservation_id, None)
        for tenant in reservation.event.shared_with:
            _discard(self.shared, tenant, reservation_id)
        _discard(self._groups, reservation.group_id, reservation_id)
        if reservation.group_id not in self._groups:
            self.idle_since_ms.pop(reservation.group_id, None)
            _discard(self._by_template, reservation.event.template_id, reservation.group_id)

    def group(self, group_id: int) -> list[Reservation]:
        """Return the reservations of a group, in ID order."""
        return [self.by_id[each] for each in self._groups.get(group_id, ())]

    def group_ids(self) -> list[int]:
        return sorted(self._groups)

    def booked_by(self, template_id: int) -> list[list[Reservation]]:
        """Return the groups that a recurring or conditional reservation has booked, by start."""
        groups = map(self.group, self._by_template.get(template_id, ()))
        return sorted(groups, key=lambda group: _by_start(group[0]))

    def resolve(self, reservation_id: int) -> list[Reservation]:
        """Return the group that an ID stands for. For a template, that is its first booking."""
        if reservation_id in self.by_id:
            return self.group(self.by_id[reservation_id].group_id)
        return next(iter(self.booked_by(reservation_id)), [])

    def idle_deadline_ms(self, group_id: int) -> int:
        """Return when an unused group ends, or 0. One that is at risk cannot be blamed for it."""
        group = self.group(group_id) if group_id in self.idle_since_ms else []
        if not group or any(each.event.reservation_id in self.at_risk for each in group):
            return 0
        return self.idle_since_ms[group_id] + group[0].event.idle_ms

    def cutoffs_ms(self, now_ms: int) -> Column:
        """Return the ends that may be imposed on a request without a duration, earliest first."""
        starts = self.bookings.starts()
        return starts[starts.searchsorted(now_ms + DISTANT_MS) :]

    def earliest_cutoff_ms(self, now_ms: int) -> int:
        """Return the first of `cutoffs_ms`, or 0 if there is none."""
        cutoffs = self.cutoffs_ms(now_ms)
        return int(cutoffs[0]) if len(cutoffs) else 0

    def any_upcoming_on(self, node_id: str) -> bool:
        return node_id in self._upcoming_by_supplier

    def any_upcoming(self) -> bool:
        return self._upcoming_count > 0

    def upcoming_suppliers(self) -> Iterable[str]:
        """Return the IDs of the suppliers that have upcoming reservations."""
        return self._upcoming_by_supplier

    def upcoming_on(self, node_id: str) -> list[Reservation]:
        """Return a supplier's upcoming reservations, sorted by start time."""
        if node_id not in self._upcoming_by_supplier:
            return []
        found = [
            self.by_id[reservation_id] for reservation_id in self._upcoming_by_supplier[node_id]
        ]
        return sorted(found, key=_by_start)

    def upcoming(self) -> list[Reservation]:
        """Return all upcoming reservations, sorted by start time."""
        return sorted((r for r in self.by_id.values() if not r.open), key=_by_start)

    def on_supplier(self, node_id: str) -> list[Reservation]:
        """Return a supplier's upcoming and open reservations, sorted by ID."""
        ids = *self._upcoming_by_supplier.get(node_id, ()), *self._open_by_supplier.get(node_id, ())
        return [self.by_id[reservation_id] for reservation_id in sorted(ids)]

    def _link(self, reservation: Reservation) -> None:
        reservation_id = reservation.event.reservation_id
        index = self._open_by_supplier if reservation.open else self._upcoming_by_supplier
        self._upcoming_count += not reservation.open
        for supplier in reservation.supplier_ids():
            index.setdefault(supplier, {})[reservation_id] = None
        self.bookings.replace(reservation_id, self._to_bookings(reservation))

    def _unlink(self, reservation: Reservation) -> None:
        reservation_id = reservation.event.reservation_id
        index = self._open_by_supplier if reservation.open else self._upcoming_by_supplier
        self._upcoming_count -= not reservation.open
        for supplier in reservation.supplier_ids():
            _discard(index, supplier, reservation_id)
        self.bookings.replace(reservation_id, ())


def _discard(index: dict[Key, dict[int, None]], key: Key, value: int) -> None:
    values = index.get(key, {})
    values.pop(value, None)
    if not values:
        index.pop(key, None)


def _by_start(reservation: Reservation) -> tuple[int, int]:
    return reservation.event.start_ms, reservation.event.reservation_id
