"""The most common demands among active allocations.

The placement policies `fgd` (fragmentation gradient descent) and `least_waste` use this mix to estimate
whether leftover capacity is usable. It changes only through the event `WorkloadSet`, so decisions agree
across replicas and after a restore.
"""

from dataclasses import dataclass, field

from raftalloc.core.model.events import WorkloadSet
from raftalloc.core.model.scheduling.placement_spec import TypicalDemand

SHAPES_MAX = 32
"""Number of demands kept. More do not improve placement on published GPU traces."""


@dataclass(slots=True)
class DemandMix:
    """The latest `WorkloadSet`.

    Attributes:
        live: Number of active allocations when the mix was sampled.
        shapes: The most common demands.
        declared: Whether the mix was supplied explicitly, in which case it is never resampled.
        epoch: Incremented by every change, for cache invalidation. Derived.
    """

    live: int = 0
    shapes: tuple[TypicalDemand, ...] = ()
    declared: bool = False
    epoch: int = field(default=0, compare=False)

    def set(self, event: WorkloadSet) -> None:
        self.live = event.live
        self.shapes = event.shapes
        self.declared = event.declared
        self.epoch += 1

    def is_stale(self, live: int) -> bool:
        """Return whether the allocation count has drifted by over an eighth since sampling."""
        return not self.declared and abs(live - self.live) * 8 > self.live
