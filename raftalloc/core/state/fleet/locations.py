"""A cache of decoded allocation locations, for queries that list many allocations."""

from array import array
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftalloc.core.state.allocations.table import unpack_devices

LOCATION_COLUMNS: Final = ("node", "kind_count", "devices", "device_amount")
"""Allocation table columns that, with the suppliers, identify a location."""
LOCATIONS_MAX: Final = 1 << 14
"""Limits the location cache to a few MB."""


class Location(NamedTuple):
    """An allocation's node, GPUs and supplier IDs (in the order of its demand)."""

    node_id: str
    suppliers: tuple[str, ...]
    devices: tuple[int, ...]
    device_amount: int


class LocationCache(dict[bytes, Location]):
    """Decoded locations, keyed by `LOCATION_COLUMNS` and supplier rows packed as int64.

    Many allocations share a location, and a cache hit runs no Python code. Clear the cache when a
    fleet row changes its ID.
    """

    __slots__ = ("_ids_for_rows",)

    def __init__(self, ids_for_rows: Callable[[list[int]], Sequence[str]]) -> None:
        self._ids_for_rows = ids_for_rows

    def __missing__(self, key: bytes) -> Location:
        if len(self) >= LOCATIONS_MAX:
            self.clear()
        node, count, devices, units, *suppliers = array("q", key)
        node_id, *ids = self._ids_for_rows([node, *suppliers[:count]])
        location = Location(node_id, tuple(ids), tuple(unpack_devices(devices)), units)
        self[key] = location
        return location
