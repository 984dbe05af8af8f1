"""Where allocations stand, in words. The same places come again and again, so each is put into words once."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftalloc.core.leases import devices_of

COLUMNS: Final = ("node", "kind_count", "devices", "device_amount")
"""Of the table of leases: what says where an allocation stands, with its suppliers."""
PLACES_MAX: Final = 1 << 14
"""So many are kept: some MB."""


class Place(NamedTuple):
    """suppliers: node or provider of each kind, in their order."""

    node_id: str
    suppliers: tuple[str, ...]
    devices: tuple[int, ...]
    device_amount: int


class Places(dict[bytes, Place]):
    """By the numbers of COLUMNS and then the suppliers, as int64. Derived; to look one up again runs no Python."""

    __slots__ = ("_ids_of",)

    def __init__(self, ids_of: Callable[[list[int]], Sequence[str]]) -> None:
        """`ids_of` rows of the fleet; clear this where a row gets another."""
        self._ids_of = ids_of

    def __missing__(self, key: bytes) -> Place:
        if len(self) >= PLACES_MAX:
            self.clear()
        node, count, devices, units, *suppliers = array("q", key)
        node_id, *ids = self._ids_of([node, *suppliers[:count]])
        place = self[key] = Place(node_id, tuple(ids), tuple(devices_of(devices)), units)
        return place
