"""Decide on which nodes a request could ever run, whatever runs on them now."""

from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from raftalloc.core.model.quantities import DEVICE_UNITS

if TYPE_CHECKING:
    from raftalloc.core.columnar.columns import Column, Mask
    from raftalloc.core.model.commands import Constraint
    from raftalloc.core.model.scheduling.placement_spec import Toleration
    from raftalloc.core.state.fleet.inventory import Cards, Fleet

UNLIMITED_MEMBERS: Final = 1 << 40
"""A node's member count before any resource has limited it."""


class Fit(NamedTuple):
    """The requirements of one member on its node. The fields are those of `placement.demand.Demand`."""

    constraints: tuple[Constraint, ...]
    tolerations: tuple[Toleration, ...]
    admitted: tuple[str, ...]
    node_parts: tuple[tuple[int, int], ...]
    gpu: int
    cards: Cards

    def matching_nodes(self, fleet: Fleet) -> Mask:
        """Return a `(rows,)` mask of the nodes that would be eligible if they were ready."""
        mask: Mask = fleet.is_node & fleet.constraint_mask(self.constraints)
        mask &= fleet.count_untolerated_taints(self.tolerations) == 0
        mask &= fleet.access_mask(self.admitted)
        return mask

    def members_when_empty(self, fleet: Fleet, rows: Column, *, in_service: bool = False) -> Column:
        """Return the number of members that each of these nodes could hold if nothing ran on it.

        Cordoned GPUs count, as they may return, unless `in_service` is set.
        """
        members = np.full(len(rows), UNLIMITED_MEMBERS, np.int64)
        for column, amount in self.node_parts:
            members = np.minimum(members, fleet.matrix.capacity[rows, column] // amount)
        if self.gpu:
            mask = fleet.model_mask if in_service else fleet.installed_mask
            devices = mask(*self.cards)[rows].sum(axis=1)
            if self.gpu < DEVICE_UNITS:  # A fraction cannot span two devices.
                members = np.minimum(members, devices * (DEVICE_UNITS // self.gpu))
            else:
                members = np.minimum(members, devices // (self.gpu // DEVICE_UNITS))
        return members
