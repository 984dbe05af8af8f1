"""The reservations that have not opened yet, which block only the requests that would run into them."""

from collections.abc import Callable, Iterator
from functools import cache

import numpy as np

from raftalloc.analytics.rollups.capacity.inventory import Inventory
from raftalloc.analytics.rollups.frames import Array
from raftalloc.analytics.rollups.reservations import Reservations
from raftalloc.core.state.reservations.table import DISTANT_MS

Booked = Callable[[int], Array]
"""Returns the amounts, by row and kind, whose windows open during a run of some duration."""


class Upcoming:
    """`starts_ms` has the start of each reservation's window, if it is known."""

    def __init__(self, inventory: Inventory, reservations: Reservations) -> None:
        self._inventory = inventory
        self._reservations = reservations
        self.starts_ms: dict[int, int] = {}

    def forget_ended(self) -> None:
        bookings = self._reservations.bookings
        self.starts_ms = {number: at for number, at in self.starts_ms.items() if number in bookings}

    def rows(self) -> list[int]:
        return [row for _, row, _, _ in self._parts()]

    def at(self, now_ms: int) -> Booked:
        """Look ahead from a time. A run without a duration is ended by a distant window, not blocked."""
        inventory = self._inventory
        parts = cache(lambda: np.array(list(self._parts()), np.int64).reshape(-1, 4))

        def booked(duration_ms: int) -> Array:
            is_met = parts()[:, 0] < now_ms + (duration_ms or DISTANT_MS)
            _, rows, columns, amounts = parts()[is_met].T
            totals = np.zeros((len(inventory.reserved), len(inventory.kinds)))
            np.add.at(totals, (rows, columns), amounts)
            return totals

        return booked

    def _parts(self) -> Iterator[tuple[int, int, int, int]]:
        """Yield the start, row, column and amount of each booked kind."""
        fleet = self._inventory.fleet
        kinds = self._inventory.kinds
        for number, booking in self._reservations.bookings.items():
            for (kind, amount), name in zip(
                booking.undrawn.items(), booking.suppliers, strict=True
            ):
                if not booking.is_open and kind in kinds and (row := fleet.row(name)) >= 0:
                    yield self.starts_ms.get(number, 0), row, kinds[kind], amount
