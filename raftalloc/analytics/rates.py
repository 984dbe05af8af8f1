"""Price resource usage by kind and node class, in integers with one final division.

A rate is in millionths of a currency unit per unit-hour. The billing modes follow Slurm's
TRESBillingWeights (`doc/html/tres.shtml`):

    sum       all resources
    max       provider resources plus the costliest node resource (PriorityFlags=MAX_TRES)
    max_gpu   GPUs and provider resources plus the costliest other one (MAX_TRES_GRES)

Slurm's last MAX_TRES_GRES example prints 3.0, but its formula gives 4.0. This module follows the
formula.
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
"""One million currency units per unit-hour, which keeps report totals representable."""
HOUR_MS: Final = 3_600_000
_WHOLE: Final = 128_000
"""Least common multiple of the unit scales, 1000 and 1024."""
WEIGHED_PER_MICRO: Final = _WHOLE * HOUR_MS
"""Divisor that converts scaled cost x milliseconds to millionths."""

Part = tuple[str, str, int]
"""(resource kind, node class, canonical units)."""


@dataclass(frozen=True, slots=True)
class Rates:
    """Prices in millionths per unit-hour by (kind, node class). Class "" is the default."""

    micros: Mapping[tuple[str, str], int] = field(default_factory=dict)
    mode: str = SUM

    def weigh(self, kind: str, node_class: str, amount: int) -> int:
        """Return an amount's cost per millisecond, in millionths x `SCALED_PER_MICRO`."""
        rate = self.micros.get((kind, node_class))
        if rate is None:
            rate = self.micros.get((kind, ""), 0)
        return amount * rate * (_WHOLE // scale_of(kind))

    def bill(self, parts: Iterable[Part]) -> int:
        """Return an allocation's scaled cost per millisecond under the billing mode."""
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
    """Convert scaled cost x milliseconds to millionths, rounding half up."""
    return (2 * weighed + WEIGHED_PER_MICRO) // (2 * WEIGHED_PER_MICRO)


def in_billing_units(weighed: int) -> int:
    """Convert the result of `bill` to whole billing units per hour, truncating like Slurm."""
    return weighed // (_WHOLE * 1_000_000)
