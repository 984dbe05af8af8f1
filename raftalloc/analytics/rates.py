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

from raftalloc.core.model.quantities import GPU, PROVIDER, base_kind, kind_scope, unit_scale

SUM: Final = "sum"
MAX: Final = "max"
MAX_GPU: Final = "max_gpu"
MODES: Final = (SUM, MAX, MAX_GPU)
RATE_MAX: Final = 10**12
"""One million currency units per unit-hour, which keeps report totals representable."""
HOUR_MS: Final = 3_600_000
_COMMON_SCALE: Final = 128_000
"""Least common multiple of the unit scales, 1000 and 1024."""
SCALED_PER_MICRO: Final = _COMMON_SCALE * HOUR_MS
"""Divisor that converts scaled cost x milliseconds to millionths."""

Part = tuple[str, str, int]
"""(resource kind, node class, canonical units)."""


@dataclass(frozen=True, slots=True)
class Rates:
    """Prices in millionths per unit-hour by (kind, node class). Class "" is the default."""

    micros: Mapping[tuple[str, str], int] = field(default_factory=dict)
    mode: str = SUM

    def scaled_cost(self, kind: str, node_class: str, amount: int) -> int:
        """Return an amount's cost per millisecond, in millionths x `SCALED_PER_MICRO`."""
        rate = self.micros.get((kind, node_class))
        if rate is None:
            rate = self.micros.get((kind, ""), 0)
        return amount * rate * (_COMMON_SCALE // unit_scale(kind))

    def bill(self, parts: Iterable[Part]) -> int:
        """Return an allocation's scaled cost per millisecond under the billing mode."""
        total = highest = 0
        for kind, node_class, amount in parts:
            cost = self.scaled_cost(kind, node_class, amount)
            if self._is_summed(kind):
                total += cost
            else:
                highest = max(highest, cost)
        return total + highest

    def _is_summed(self, kind: str) -> bool:
        if self.mode == SUM or kind_scope(kind) == PROVIDER:
            return True
        return self.mode == MAX_GPU and base_kind(kind) == GPU


def to_micros(scaled_cost: int) -> int:
    """Convert scaled cost x milliseconds to millionths, rounding half up."""
    return (2 * scaled_cost + SCALED_PER_MICRO) // (2 * SCALED_PER_MICRO)


def to_billing_units(scaled_cost: int) -> int:
    """Convert the result of `bill` to whole billing units per hour, truncating like Slurm."""
    return scaled_cost // (_COMMON_SCALE * 1_000_000)
