"""Fold the unused capacity of open reservations."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from operator import itemgetter
from typing import Any, NamedTuple

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.facts import Facts, Level
from raftalloc.analytics.rollups.frames import Value
from raftalloc.analytics.rollups.labels import Labels, supply_labels
from raftalloc.analytics.rollups.measures import HEIRS, MEASURES, PATH, SHAPE
from raftalloc.core.model.events import (
    ReservationAtRisk,
    ReservationChanged,
    ReservationEnded,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.quantities import Vector

ReservationEvent = (
    ReservationMade
    | ReservationMoved
    | ReservationOpened
    | ReservationEnded
    | ReservationAtRisk
    | ReservationChanged
)


class Draw(NamedTuple):
    """Allocations of one size took from a reservation, or gave back if `members` is negative."""

    reservation_id: int
    demand: Vector
    members: int


@dataclass(slots=True)
class _Booking:
    """`posted` has the levels that the facts now add up to, with their measures by name."""

    agent_type: str
    owner: Mapping[str, Value]
    undrawn: dict[str, int]
    suppliers: tuple[str, ...]
    end_ms: int
    is_open: bool = False
    posted: Sequence[tuple[str, Mapping[str, Value], int]] = field(default_factory=tuple)


class Reservations:
    """The booked reservations. Their events wait for `settle`, to be merged with the draws."""

    def __init__(self, labels: Labels) -> None:
        self._labels = labels
        self.bookings: dict[int, _Booking] = {}
        self._changes: list[tuple[int, ReservationEvent | Draw]] = []

    def add(self, at_ms: int, change: ReservationEvent | Draw) -> None:
        if isinstance(change, ReservationMade):
            if change.maintenance:
                return  # Its node counts as out of service instead.
            owner = self._labels.owner(change.agent_type, change.agent_id, change.workflow_id)
            self.bookings[change.reservation_id] = _Booking(
                change.agent_type, owner, dict(change.demand), change.suppliers, change.end_ms
            )
        else:
            self._changes.append((at_ms, change))

    def settle(self, facts: Facts) -> None:
        """Apply the changes that were added, in order of time."""
        changes = self._changes
        self._changes = []
        for at_ms, change in sorted(changes, key=itemgetter(0)):
            booking = self.bookings.get(change.reservation_id)
            if booking is not None:
                _apply(booking, change)
                self._post(at_ms, booking, facts)
                if isinstance(change, ReservationEnded):
                    del self.bookings[change.reservation_id]

    def overdue(self, now_ms: int) -> list[tuple[int, int]]:
        """Return (end, id) for each open reservation that should have ended before `now_ms`."""
        return [
            (booking.end_ms, reservation_id)
            for reservation_id, booking in self.bookings.items()
            if booking.is_open and 0 < booking.end_ms < now_ms
        ]

    def stop(self, at_ms: int, reservation_id: int, facts: Facts) -> None:
        """Stop charging for a reservation. It stays booked until its end is recorded."""
        booking = self.bookings[reservation_id]
        booking.is_open = False
        self._post(at_ms, booking, facts)

    def post_levels(self, at_ms: int, sign: int, facts: Facts) -> None:
        """Take back (-1) or restore (+1) all levels."""
        for booking in self.bookings.values():
            for name, labels, amount in booking.posted:
                facts.add(at_ms, MEASURES[name], labels, sign * amount)

    def relabel(self, at_ms: int, facts: Facts) -> None:
        for booking in self.bookings.values():
            self._post(at_ms, booking, facts)

    def is_owner(self, agent_type: str) -> bool:
        return any(booking.agent_type == agent_type for booking in self.bookings.values())

    def _post(self, at_ms: int, booking: _Booking, facts: Facts) -> None:
        levels = self._levels(booking) if booking.is_open else []
        facts.replace(at_ms, [(MEASURES[name], *rest) for name, *rest in booking.posted], levels)  # type: ignore[misc]
        booking.posted = [(measure.name, labels, amount) for measure, labels, amount in levels]

    def _levels(self, booking: _Booking) -> list[Level]:
        """Charge for the undrawn amounts, except those at risk, which have no supplier."""
        labels = self._labels
        name = booking.agent_type
        owner = {**booking.owner, PATH: labels.payers.path(name), HEIRS: labels.payers.heirs(name)}
        parts = [
            (kind, labels.site(supplier), max(0, amount))
            for (kind, amount), supplier in zip(
                booking.undrawn.items(), booking.suppliers, strict=True
            )
            if supplier
        ]
        shape = tuple((kind, site[1], amount) for kind, site, amount in parts)
        levels: list[Level] = [
            (measures.RESERVED, {**owner, **supply_labels(site, kind)}, amount)
            for kind, site, amount in parts
        ]
        held = {**owner, SHAPE: labels.admissions[SHAPE].admit(shape)}
        return [*levels, (measures.RESERVATIONS, held, 1)]

    def save(self) -> dict[int, Any]:
        return {number: asdict(booking) for number, booking in self.bookings.items()}

    def load(self, saved: Mapping[int, Any]) -> None:
        self.bookings = {number: _Booking(**fields) for number, fields in saved.items()}


def _apply(booking: _Booking, change: ReservationEvent | Draw) -> None:
    match change:
        case Draw():
            for kind, amount in change.demand:
                if kind in booking.undrawn:
                    booking.undrawn[kind] -= change.members * amount
        case ReservationMoved():
            booking.suppliers = change.suppliers
            booking.undrawn = dict(change.reduce(booking.undrawn.items()))
        case ReservationChanged():
            booking.suppliers = change.suppliers
            booking.undrawn = change.undrawn(booking.undrawn)
            booking.end_ms = change.end_ms
        case ReservationAtRisk():
            lost = change.node_id
            booking.suppliers = tuple("" if each == lost else each for each in booking.suppliers)
        case _:
            booking.is_open = isinstance(change, ReservationOpened)
