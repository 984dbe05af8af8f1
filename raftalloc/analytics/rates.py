"""What a resource-hour costs, by kind and class of node: whole numbers until the one division at the end.

A rate is in millionths (of whatever currency) for one whole unit over one hour. An allocation is billed by one of three
modes, as Slurm's TRESBillingWeights are (slurm `doc/html/tres.shtml`):

    sum        every kind by its rate
    max        the dearest of the kinds on nodes, and every kind of providers        (PriorityFlags=MAX_TRES)
    max_gpu    every gpu and kind of providers, and the dearest of the rest          (MAX_TRES_GRES)

Slurm's page prints 3.0 for its last example of MAX_TRES_GRES; its own formula gives 4.0, and so do we.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftalloc.core.model.quantities import GPU, PROVIDER, base_of, scale_of, scope_of

SUM: Final = "sum"
MAX: Final = "max"
MAX_GPU: Final = "max_gpu"
MODES: Final = (SUM, MAX, MAX_GPU)
RATE_MAX: Final = 10**12
"""A million for one unit over one hour: sums stay far below what a page can show."""
HOUR_MS: Final = 3_600_000
_WHOLE: Final = 128_000
"""The least number that every scale (1000, 1024) divides."""
WEIGHED_PER_MICRO: Final = _WHOLE * HOUR_MS
"""What sums of `weigh` over milliseconds are divided by to be millionths."""

Part = tuple[str, str, int]
"""(kind, class of the node, canonical units)."""


@dataclass(frozen=True, slots=True)
class Rates:
    """Millionths per whole unit and hour by (kind, class); class '' is for every class that has no rate of its own."""

    micros: Mapping[tuple[str, str], int] = field(default_factory=dict)
    mode: str = SUM

    def weigh(self, kind: str, node_class: str, amount: int) -> int:
        """What an amount costs per millisecond, in units of 1 / WEIGHED_PER_MICRO of a millionth."""
        rate = self.micros.get((kind, node_class))
        if rate is None:
            rate = self.micros.get((kind, ""), 0)
        return amount * rate * (_WHOLE // scale_of(kind))

    def bill(self, parts: Iterable[Part]) -> int:
        """What one allocation costs per millisecond by the mode, in the same units."""
        together = dearest = 0
        for kind, node_class, amount in parts:
            weight = self.weigh(kind, node_class, amount)
            if self._is_summed(kind):
                together += weight
            else:
                dearest = max(dearest, weight)
        return together + dearest

    def _is_summed(self, kind: str) -> bool:
        if self.mode == SUM or scope_of(kind) == PROVIDER:
            return True
        return self.mode == MAX_GPU and base_of(kind) == GPU


def in_micros(weighed: int) -> int:
    """Sums of `weigh` or `bill` x ms as millionths, rounded half up."""
    return (2 * weighed + WEIGHED_PER_MICRO) // (2 * WEIGHED_PER_MICRO)


def in_billing_units(weighed: int) -> int:
    """What `bill` gave, in whole units of weight an hour, cut off as Slurm does."""
    return weighed // (_WHOLE * 1_000_000)
