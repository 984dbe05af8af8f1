"""Historical usage of quotas, with exponential decay or a daily, weekly or monthly reset.

Historical usage is a time-weighted average of the charges in a quota's subtree. With a reset it is
the plain average since the period began. With a half-life it solves

    usage' = ln(2) / half_life * (charged - usage)

Sampled every s ms, this is Kueue's `usage = (1 - A) * usage + A * charged` with `A = 1 - 2^(-s /
half_life)` (KEP-4136). Up to a common factor, it is also the decayed usage of Slurm and KAI.

The implementation uses forward decay (Cormode et al., ICDE 2009), so stored values need no periodic
update: later charges get larger weights instead. These are unrelated to fair-share weights. Time t
is measured from a *landmark*. With w(t) = 2^(t / half_life), or w(t) = t under a reset:

    usage(t) = (charged(t) * w(t) - offset) / w(t)
    offset   = sum over changes of delta * w(time of change)

A change costs one addition per ancestor, and subtrees sum exactly. Weights have 64 fractional bits,
rounded down; with 32 bits, one millisecond of a one-week half-life would be only five units.
Weights never decrease, so usage is never negative. They are rescaled after 256 doublings.

Example with a half-life of one hour: 8 cores are charged at time 0 (w = 1) and released after an hour
(w = 2), so offset = 8 * 1 - 8 * 2 = -8. Usage is then 8 / 2 = 4 cores, and an hour later 8 / 4 = 2.
"""

from collections.abc import Iterable, Mapping, Sequence
from math import isqrt
from typing import Final

from raftalloc.core.model.quotas.calendars import next_period_start

FIXED_ONE: Final = 1 << 64
"""1.0 in fixed point: the decay weight at `since_ms`."""
DEFAULT_HALF_LIFE_MS: Final = 604_800_000
"""Seven days, as in Slurm. Used if the queue order needs a half-life and none is set."""
SAMPLE_INTERVAL_MS: Final = 300_000
"""Queue ordering projects usage to the next multiple of this interval. The order is then stable
between grants, and a new grant counts immediately. Compare Slurm's PriorityCalcPeriod, and
Kueue's usageSamplingInterval and entry penalty.
"""
_DOUBLINGS_MAX: Final = 256
_WEIGHT_CACHE_SIZE: Final = 4
"""Enough for the weights of the current time and the next sample time."""
_EXPONENT_BITS: Final = 56
"""Fractional bits of the exponent. Few enough that rounding never hides the lowest bit, which keeps
weights monotonic.
"""

Amounts = dict[int, int]
"""Amounts by kind column."""


def _roots() -> tuple[int, ...]:
    """Return 2^(1/2), 2^(1/4), 2^(1/8), ... in fixed point, rounded down."""
    result = [2 * FIXED_ONE]
    for _ in range(_EXPONENT_BITS):
        result.append(isqrt(result[-1] * FIXED_ONE))
    return tuple(result[1:])


_ROOTS: Final = _roots()


def power_of_two(numerator: int, denominator: int) -> int:
    """Return 2^(numerator / denominator) in fixed point, rounded down and monotonic."""
    doublings, remainder = divmod(numerator, denominator)
    fraction_bits = (remainder << _EXPONENT_BITS) // denominator
    result = FIXED_ONE
    # Multiply by 2^(1/2), 2^(1/4), ... for each bit that is set in the exponent's binary fraction.
    for bit, root in enumerate(_ROOTS, 1):
        if fraction_bits >> (_EXPONENT_BITS - bit) & 1:
            result = result * root // FIXED_ONE
    return result << doublings


class UsageHistory:
    """Forward-decay offsets by quota row, relative to the landmark time `since_ms`.

    Attributes:
        half_life_ms: The half-life, or 0 for no decay.
        reset: The calendar period after which usage is forgotten, or 0 for none.
        now_ms: The time at which charges are recorded.
        offsets: The module's `offset` of each subtree, by kind column.
        enabled: Whether there is a half-life or a reset. Derived.
        ends_ms: The time of the next reset, or 0 if none. Derived.
    """

    __slots__ = (
        "_weights",
        "enabled",
        "ends_ms",
        "half_life_ms",
        "now_ms",
        "offsets",
        "reset",
        "since_ms",
    )

    def __init__(self) -> None:
        self.enabled = False
        self.half_life_ms = 0
        self.reset = 0
        self.since_ms = 0
        self.now_ms = 0
        self.ends_ms = 0
        self.offsets: dict[int, Amounts] = {}
        self._weights: dict[int, int] = {}

    def weight(self, at_ms: int) -> int:
        """Return w(at_ms). The time must not precede `since_ms`."""
        weight = self._weights.get(at_ms)
        if weight is None:
            elapsed_ms = at_ms - self.since_ms
            weight = (
                power_of_two(elapsed_ms, self.half_life_ms) if self.half_life_ms else elapsed_ms
            )
            if len(self._weights) == _WEIGHT_CACHE_SIZE:
                self._weights.clear()
            self._weights[at_ms] = weight
        return weight

    def next_sample_ms(self) -> int:
        """Return the time at which queue ordering evaluates usage."""
        return (self.now_ms // SAMPLE_INTERVAL_MS + 1) * SAMPLE_INTERVAL_MS

    def scaled_usage(self, row: int, charged: Amounts, at_ms: int) -> Amounts:
        """Return a quota's historical usage times `weight(at_ms)`, given its current charges."""
        weight = self.weight(at_ms)
        offsets = self.offsets.get(row, {})
        result = {kind: amount * weight for kind, amount in charged.items()}
        for kind, offset in offsets.items():
            result[kind] = result.get(kind, 0) - offset
        return result

    # Mutations, called only by `evolve` and snapshot restore.

    def charge(self, rows: Iterable[int], kind: int, amount: int) -> None:
        """Record a signed change in the amount charged to each of `rows`."""
        offset = amount * self.weight(self.now_ms)
        for row in rows:
            offsets = self.offsets.get(row)
            if offsets is None:
                offsets = self.offsets[row] = {}
            offsets[kind] = offsets.get(kind, 0) + offset

    def clear_kind(self, kind: int) -> None:
        """Forget the history of a column that is not in use."""
        for offsets in self.offsets.values():
            offsets.pop(kind, None)

    def add_subtree(self, row: int, rows: Iterable[int], sign: int) -> None:
        """Add a subtree's history to the ancestors in `rows` (+1), or remove it (-1)."""
        subtree = self.offsets.get(row, {})
        for ancestor in rows:
            offsets = self.offsets.setdefault(ancestor, {})
            for kind, offset in subtree.items():
                offsets[kind] = offsets.get(kind, 0) + sign * offset

    def clear_row(self, row: int) -> None:
        """Drop a deleted quota's history. Its ancestors keep its contribution."""
        self.offsets.pop(row, None)

    def rebase(
        self,
        half_life_ms: int,
        reset: int,
        charged: Mapping[int, Amounts],
        parents: Sequence[int],
    ) -> None:
        """Move the landmark to now and apply a half-life or reset period.

        With a half-life, the current averages carry over. Each quota's direct usage is rounded down
        separately so that subtrees still sum exactly. `charged` must hold all current charges by
        row.
        """
        # Usage scaled by the old weight must be read before the settings and the landmark change.
        old_weight = self.weight(self.now_ms) if self.enabled else 0
        old_usage = self._scaled_usage_by_row(charged) if old_weight else {}
        self.half_life_ms = half_life_ms
        self.reset = reset
        self.enabled = bool(half_life_ms or reset)
        self.set_landmark(self.now_ms if self.enabled else 0)
        self.offsets = {}
        weight = self.weight(self.now_ms) if self.enabled else 0
        if not weight:
            return  # History is off, or a reset period begins: there w(0) = 0 and there is no usage.
        for row, amounts in charged.items():
            self.offsets[row] = {kind: amount * weight for kind, amount in amounts.items()}
        # With offset = charged * weight, historical usage is zero. Lowering an offset raises it, so
        # subtract each quota's old usage, converted to the new weight, all the way up to the root.
        for row, direct_usage in _direct_amounts(old_usage, parents).items():
            for kind, amount in direct_usage.items():
                rescaled = amount * weight // old_weight
                ancestor = row
                while ancestor >= 0:
                    _add(self.offsets, ancestor, kind, -rescaled)
                    ancestor = parents[ancestor]

    def needs_rescale(self) -> bool:
        """Return whether the weights have doubled `_DOUBLINGS_MAX` times."""
        elapsed_ms = self.now_ms - self.since_ms
        return self.half_life_ms > 0 and elapsed_ms >= _DOUBLINGS_MAX * self.half_life_ms

    def set_landmark(self, since_ms: int) -> None:
        """Set the time from which weights are measured."""
        self.since_ms = since_ms
        self.ends_ms = next_period_start(self.reset, since_ms) if self.reset else 0
        self._weights.clear()

    def _scaled_usage_by_row(self, charged: Mapping[int, Amounts]) -> dict[int, Amounts]:
        rows = {**charged, **self.offsets}  # The quotas with current charges or with history.
        return {row: self.scaled_usage(row, charged.get(row, {}), self.now_ms) for row in rows}


def _add(table: dict[int, Amounts], row: int, kind: int, amount: int) -> None:
    amounts = table.setdefault(row, {})
    amounts[kind] = amounts.get(kind, 0) + amount


def _direct_amounts(table: Mapping[int, Amounts], parents: Sequence[int]) -> dict[int, Amounts]:
    """Convert subtree totals to the amounts charged directly to each quota."""
    result = {row: dict(amounts) for row, amounts in table.items()}
    for row, amounts in table.items():
        if parents[row] < 0:
            continue
        for kind, amount in amounts.items():
            _add(result, parents[row], kind, -amount)
    return result
