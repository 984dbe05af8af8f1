"""Price resource usage by kind and node class, in integers with one final division.

A rate is in millionths of a currency unit per unit-hour. The billing modes follow Slurm's
TRESBillingWeights (`doc/html/tres.shtml`):

    sum       all resources
    max       provider resources plus the costliest node resource (PriorityFlags=MAX_TRES)
    max_gpu   GPUs and provider resources plus the costliest other one (MAX_TRES_GRES)

Slurm's last MAX_TRES_GRES example prints 3.0, but its formula gives 4.0. This module follows the
formula.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from raftalloc.core.model.accounting.pricing import (
    SCALED_PER_PICO,
    Key,
    ResourcePrices,
    split_price_class,
)
from raftalloc.core.model.quantities import GPU, PROVIDER, base_kind, kind_scope
from raftalloc.core.model.resources.custom_kinds import is_custom_kind

SUM: Final = "sum"
MAX: Final = "max"
MAX_GPU: Final = "max_gpu"
MODES: Final = (SUM, MAX, MAX_GPU)
RATE_MAX: Final = 10**12
"""One million currency units per unit-hour, which keeps report totals representable."""
PICOS_PER_MICRO: Final = 1_000_000
SCALED_PER_MICRO: Final = SCALED_PER_PICO * PICOS_PER_MICRO
"""Divisor that converts scaled cost x milliseconds to millionths."""

Part = tuple[str, str, int]
"""(resource kind, node class, canonical units)."""


class Rates(ResourcePrices):
    """Resource prices with a billing mode."""

    def __init__(self, picos: Mapping[Key, int] | None = None, mode: str = SUM) -> None:
        super().__init__(picos or {})
        self.mode = mode

    def warnings(self, supplied: Collection[Key], used: Collection[Key]) -> list[str]:
        """Describe the rates that match nothing supplied, and the usage that has no rate."""
        matched = {key for each in supplied for key in self.matches(*each)}
        matched |= {(kind, "") for kind, _ in supplied}
        priced_kinds = {kind for kind, _ in self._picos}
        unpriced = {
            f"{kind} on nodes of class {split_price_class(name)[0]!r}"
            if kind in priced_kinds
            else kind
            for kind, name in used
            if not self.has_rate(kind, name)
        }
        return [
            f"the rate for {'.'.join(filter(None, key))} matches no resource or node class in this period"
            for key in self._picos
            if key not in matched
        ] + [f"{each} was used but has no rate, so it costs 0" for each in sorted(unpriced)]

    def bill(self, parts: Iterable[Part], shared: Collection[str] = ()) -> int:
        """Return an allocation's scaled cost per millisecond under the billing mode.

        `shared` lists the subtypes of cache that providers offer.
        """
        total = highest = 0
        for kind, node_class, amount in parts:
            cost = self.scaled_cost(kind, node_class, amount)
            if kind in shared or self._is_summed(kind):
                total += cost
            else:
                highest = max(highest, cost)
        return total + highest

    def _is_summed(self, kind: str) -> bool:
        if self.mode == SUM or kind_scope(kind) == PROVIDER or is_custom_kind(kind):
            return True
        return self.mode == MAX_GPU and base_kind(kind) == GPU


def to_micros(scaled_cost: int) -> int:
    """Convert scaled cost x milliseconds to millionths, rounding half up."""
    return (2 * scaled_cost + SCALED_PER_MICRO) // (2 * SCALED_PER_MICRO)
