"""Commands for an external scheduler, such as kube-scheduler, that has the last word on nodes."""

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import Vector

UNPLACED: Final = "(unplaced)"
"""The node of allocations that have quota but no real node. It has no capacity, and exists only
while it has allocations.
"""
UNCHECKED_AMOUNT_MAX: Final = 1 << 38
"""Bounds an amount that no node's capacity does, so that sums stay within int64."""


@dataclass(frozen=True, slots=True)
class Rebind:
    """Record where an allocation's work really runs. It keeps its ID, token and providers.

    Attributes:
        node_id: The node, or `UNPLACED`.
        demand: The node resources that the work uses, charged even beyond a quota. Empty keeps them.
        running: The workflow's allocations whose work runs on that node. Its others make way.
    """

    allocation_id: int
    token: int
    agent_id: str
    node_id: str
    demand: Vector = ()
    running: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ReplaceVictims:
    """Give a victim's preemptor other victims, if there are enough outside `excluded`."""

    allocation_id: int
    token: int
    agent_id: str
    excluded: tuple[int, ...] = ()
