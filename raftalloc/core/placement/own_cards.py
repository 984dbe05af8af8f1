"""Offer a request the withheld GPU units that its own process lost."""

from collections import Counter
from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.fleet.cards import LostGrant, WithheldCard
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN
from raftalloc.core.model.scheduling.former_grants import FormerGrant
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.state.root import State

type OwnUnits = Counter[tuple[int, int]]
"""Withheld units by fleet row and device."""


def own_parts(
    state: State, spec: PlacementSpec
) -> Iterator[tuple[FormerGrant, WithheldCard, LostGrant]]:
    """Yield each withheld part of a card that a request may have now."""
    fleet = state.fleet
    for former in work.counted(spec.former_grants, 5):
        if former.from_ms <= state.now_ms:
            for card in fleet.withheld_cards(fleet.row(former.node_id)):
                for lost in card.lost:
                    if lost.allocation_id == former.allocation_id:
                        yield former, card, lost


def own_units(state: State, spec: PlacementSpec) -> OwnUnits:
    units: OwnUnits = Counter()
    for former, card, lost in own_parts(state, spec):
        units[state.fleet.row(former.node_id), card.device] += lost.units
    return units


def with_own_units(capacity: FreeCapacity, own: OwnUnits) -> FreeCapacity:
    """Return a copy in which the own units are free."""
    widened = capacity.copy()
    for (row, device), units in own.items():
        widened.add_to_slot(row, GPU_COLUMN, units)
        widened.add_to_slot(row, ~device, units)
    return widened


def only_own_cards(
    state: State, widened: FreeCapacity, own: OwnUnits, demand: Demand, members: int
) -> FreeCapacity:
    """Return a copy with the own cards, and only as many others on their nodes as the members also need."""
    is_suitable = state.fleet.model_mask(*demand.cards)
    is_whole = is_suitable & (widened.device_free == DEVICE_UNITS)
    is_offered = np.zeros_like(is_whole)
    for cell in own:
        is_offered[cell] = True
    missing = members * (demand.gpu // DEVICE_UNITS) - np.count_nonzero(is_offered & is_whole)
    for row in dict.fromkeys(row for row, _ in own) if missing > 0 else ():
        is_offered[row, np.flatnonzero(is_whole[row] & ~is_offered[row])[:missing]] = True
    narrowed = widened.copy()
    narrowed.device_free[~is_offered & (narrowed.device_free > 0)] = 0
    return narrowed
