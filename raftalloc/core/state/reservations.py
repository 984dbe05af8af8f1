"""Reservations: capacity guaranteed for a time window.

A reservation is bound to suppliers and GPUs when it is created. While upcoming it holds nothing,
but placement rejects grants that would still need that capacity when the window opens. Once open,
its whole demand is held and only allocations that name the reservation can use it. When the window
closes, those allocations end and the remainder is freed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from raftalloc.core.model.events import CORDONED, READY, ReservationMade, ReservationMoved
from raftalloc.core.model.quantities import GPU, Vector

RESERVATIONS_MAX = 4096
"""Maximum upcoming and open reservations, which bounds the work per decision."""
SERVING = (READY, CORDONED)
"""Node states in which reservations can open and be used. A cordon honours existing reservations."""


@dataclass(slots=True)
class Reservation:
    """An upcoming or open reservation.

    Once open, `remaining` has its unallocated units by kind (in demand order) and `devices` has
    them by GPU number.
    """

    made: ReservationMade
    index: int
    open: bool
    remaining: dict[str, int]
    devices: dict[int, int]

    def overlaps(self, from_ms: int, to_ms: int) -> bool:
        """Return whether the window overlaps [from_ms, to_ms). A `to_ms` of 0 is unbounded."""
        return self.made.end_ms > from_ms and (not to_ms or self.made.start_ms < to_ms)

    def supplier(self, kind: str) -> str:
        """Return the ID of the node or provider that supplies a kind."""
        for (name, _), supplier in zip(self.made.demand, self.made.suppliers, strict=True):
            if name == kind:
                return supplier
        raise KeyError(kind)


class Reservations:
    """Upcoming and open reservations by ID."""

    def __init__(self) -> None:
        self.by_id: dict[int, Reservation] = {}
        self._booked_on: dict[str, dict[int, None]] = {}
        self._booked_count = 0

    def add(self, made: ReservationMade, index: int) -> Reservation:
        """Add an upcoming reservation."""
        reservation = Reservation(made, index, open=False, remaining={}, devices={})
        self.by_id[made.reservation_id] = reservation
        self._book(reservation)
        return reservation

    def move(self, event: ReservationMoved) -> None:
        """Bind an upcoming reservation to other suppliers."""
        reservation = self.by_id[event.reservation_id]
        assert not reservation.open, "cannot move an open reservation"
        self._unbook(reservation)
        reservation.made = replace(
            reservation.made,
            node_id=event.node_id,
            suppliers=event.suppliers,
            devices=event.devices,
        )
        self._book(reservation)

    def open(self, reservation_id: int) -> Reservation:
        """Open a reservation, making its whole demand available."""
        reservation = self.by_id[reservation_id]
        self._unbook(reservation)
        reservation.open = True
        reservation.remaining = dict(reservation.made.demand)
        reservation.devices = {int(device): amount for device, amount in reservation.made.devices}
        return reservation

    def remove(self, reservation_id: int) -> None:
        reservation = self.by_id.pop(reservation_id)
        if not reservation.open:
            self._unbook(reservation)

    def any_booked(self) -> bool:
        return self._booked_count > 0

    def booked_rows(self) -> Iterable[str]:
        """Return the IDs of the suppliers that have upcoming reservations."""
        return self._booked_on

    def booked_on(self, node_id: str) -> list[Reservation]:
        """Return a supplier's upcoming reservations, sorted by start time."""
        if node_id not in self._booked_on:
            return []
        found = [self.by_id[ident] for ident in self._booked_on[node_id]]
        return sorted(found, key=_by_start)

    def booked(self) -> list[Reservation]:
        """Return all upcoming reservations, sorted by start time."""
        return sorted((r for r in self.by_id.values() if not r.open), key=_by_start)

    def on(self, node_id: str) -> list[Reservation]:
        """Return a supplier's upcoming and open reservations, sorted by ID."""
        return [
            self.by_id[ident]
            for ident in sorted(self.by_id)
            if node_id in self.by_id[ident].made.suppliers
        ]

    def _book(self, reservation: Reservation) -> None:
        self._booked_count += 1
        for supplier in reservation.made.suppliers:
            self._booked_on.setdefault(supplier, {})[reservation.made.reservation_id] = None

    def _unbook(self, reservation: Reservation) -> None:
        self._booked_count -= 1
        for supplier in dict.fromkeys(reservation.made.suppliers):
            booked = self._booked_on[supplier]
            booked.pop(reservation.made.reservation_id, None)
            if not booked:
                del self._booked_on[supplier]


def amount_on(reservation: Reservation, node_id: str) -> Vector:
    """Return the amounts reserved on one supplier."""
    made = reservation.made
    return tuple(
        pair
        for pair, supplier in zip(made.demand, made.suppliers, strict=True)
        if supplier == node_id
    )


def takes_devices(reservation: Reservation, node_id: str) -> dict[int, int]:
    """Return the units reserved on one node, by GPU number."""
    made = reservation.made
    if made.node_id != node_id or all(kind != GPU for kind, _ in made.demand):
        return {}
    return {int(device): amount for device, amount in made.devices}


def _by_start(reservation: Reservation) -> tuple[int, int]:
    return reservation.made.start_ms, reservation.made.reservation_id
