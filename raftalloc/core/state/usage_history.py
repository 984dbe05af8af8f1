"""Historical usage of quotas, with exponential decay or a daily, weekly or monthly reset.

Historical usage is a time-weighted average of the charges in a quota's subtree. With a reset it is
the plain average since the period began. With a half-life it solves

    usage' = ln(2) / half_life * (charged - usage)

Sampled every s ms, this is Kueue's `usage = (1 - A) * usage + A * charged` with `A = 1 - 2^(-s /
half_life)` (KEP-4136). Up to a common factor, it is also the decayed usage of Slurm and KAI.

The implementation uses forward decay (Cormode et al., ICDE 2009), so stored values need no periodic
update. With w(t) = 2^(t / half_life), or w(t) = t under a reset:

    usage(t) = (charged(t) * w(t) - offset) / w(t)
    offset   = sum over changes of delta * w(time of change)

A change costs one addition per ancestor, and subtrees sum exactly. Weights have 64 fractional bits,
rounded down; with 32 bits, one millisecond of a one-week half-life would be only five units.
Weights never decrease, so usage is never negative. They are rescaled after 256 doublings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import isqrt
from typing import Final

from raftalloc.core.model.calendars import next_start

ONE: Final = 1 << 64
"""1.0 in fixed point: the decay weight at `since_ms`."""
HALF_LIFE_MS: Final = 604_800_000
"""Seven days, as in Slurm. Used if the queue order needs a half-life and none is set."""
HALF_LIFE_MS_MIN: Final = 600_000
PAST_WEIGHT_MAX: Final = 100_000
"""In thousandths: historical usage counts at most 100 times as much as current usage."""
LOOK_MS: Final = 300_000
"""Queue ordering projects usage to the next multiple of this interval. The order is then stable
between grants, and a new grant counts immediately. Compare Slurm's PriorityCalcPeriod, and
Kueue's usageSamplingInterval and entry penalty.
"""
_DOUBLINGS_MAX: Final = 256
_KEPT: Final = 4
"""Enough for the weights of the current time and the next sample time."""
_BITS: Final = 56
"""Fractional bits of the exponent. Few enough that rounding never hides the lowest bit, which keeps
weights monotonic.
"""

Amounts = dict[int, int]
"""Amounts by kind column."""


def _roots() -> tuple[int, ...]:
    """Return 2^(1/2), 2^(1/4), 2^(1/8), ... in fixed point, rounded down."""
    found = [2 * ONE]
    for _ in range(_BITS):
        found.append(isqrt(found[-1] * ONE))
    return tuple(found[1:])


_ROOTS: Final = _roots()


def power_of_two(part: int, whole: int) -> int:
    """Return 2^(numerator / denominator) in fixed point, rounded down and monotonic."""
    doublings, rest = divmod(part, whole)
    bits, found = (rest << _BITS) // whole, ONE
    for place, root in enumerate(_ROOTS, 1):
        if bits >> (_BITS - place) & 1:
            found = found * root // ONE
    return found << doublings


class Past:
    """Forward-decay offsets by quota row, relative to the landmark time `since_ms`.

    `ends_ms` is the next reset, or 0 if none. It is derived, as are `enabled` and the cached
    weights.
    """

    __slots__ = ("_weights", "ends_ms", "gaps", "half_life_ms", "now_ms", "on", "reset", "since_ms")

    def __init__(self) -> None:
        self.on = False
        self.half_life_ms = self.reset = self.since_ms = self.now_ms = self.ends_ms = 0
        self.gaps: dict[int, Amounts] = {}
        self._weights: dict[int, int] = {}

    def weight(self, at_ms: int) -> int:
        """Return w(at_ms). The time must not precede `since_ms`."""
        known = self._weights.get(at_ms)
        if known is None:
            passed = at_ms - self.since_ms
            known = power_of_two(passed, self.half_life_ms) if self.half_life_ms else passed
            if len(self._weights) == _KEPT:
                self._weights.clear()
            self._weights[at_ms] = known
        return known

    def looks_ms(self) -> int:
        """Return the time at which queue ordering evaluates usage."""
        return (self.now_ms // LOOK_MS + 1) * LOOK_MS

    def all_used(self, row: int, charged: Amounts, at_ms: int) -> Amounts:
        """Return a quota's historical usage times `weight(at_ms)`, given its current charges."""
        weight, gaps = self.weight(at_ms), self.gaps.get(row, {})
        found = {kind: amount * weight for kind, amount in charged.items()}
        for kind, gap in gaps.items():
            found[kind] = found.get(kind, 0) - gap
        return found

    # Mutations, called only by `evolve` and snapshot restore.

    def charge(self, rows: Iterable[int], kind: int, amount: int) -> None:
        """Record a signed change in the amount charged to each of `rows`."""
        gap = amount * self.weight(self.now_ms)
        for row in rows:
            gaps = self.gaps.get(row)
            if gaps is None:
                gaps = self.gaps[row] = {}
            gaps[kind] = gaps.get(kind, 0) + gap

    def hang(self, row: int, rows: Iterable[int], sign: int) -> None:
        """Add a subtree's history to the ancestors in `rows` (+1), or remove it (-1)."""
        own = self.gaps.get(row, {})
        for above in rows:
            gaps = self.gaps.setdefault(above, {})
            for kind, gap in own.items():
                gaps[kind] = gaps.get(kind, 0) + sign * gap

    def forget(self, row: int) -> None:
        """Drop a deleted quota's history. Its ancestors keep its contribution."""
        self.gaps.pop(row, None)

    def begin(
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
        before = self.weight(self.now_ms) if self.on else 0
        used = self._used_by_row(charged) if before else {}
        self.half_life_ms, self.reset, self.on = half_life_ms, reset, bool(half_life_ms or reset)
        self.count_from(self.now_ms if self.on else 0)
        self.gaps = {}
        weight = self.weight(self.now_ms) if self.on else 0
        if not weight:
            return  # A new period starts with no usage.
        for row, amounts in charged.items():
            self.gaps[row] = {kind: amount * weight for kind, amount in amounts.items()}
        for row, parts in _apart(used, parents).items():
            for kind, part in parts.items():
                above = row
                while above >= 0:
                    _add(self.gaps, above, kind, -(part * weight // before))
                    above = parents[above]

    def is_old(self) -> bool:
        """Return whether the weights have doubled `_DOUBLINGS_MAX` times."""
        passed = self.now_ms - self.since_ms
        return self.half_life_ms > 0 and passed >= _DOUBLINGS_MAX * self.half_life_ms

    def count_from(self, since_ms: int) -> None:
        """Set the time from which weights are measured."""
        self.since_ms = since_ms
        self.ends_ms = next_start(self.reset, since_ms) if self.reset else 0
        self._weights.clear()

    def _used_by_row(self, charged: Mapping[int, Amounts]) -> dict[int, Amounts]:
        rows = {**charged, **self.gaps}
        return {row: self.all_used(row, charged.get(row, {}), self.now_ms) for row in rows}


def _add(table: dict[int, Amounts], row: int, kind: int, amount: int) -> None:
    amounts = table.setdefault(row, {})
    amounts[kind] = amounts.get(kind, 0) + amount


def _apart(table: Mapping[int, Amounts], parents: Sequence[int]) -> dict[int, Amounts]:
    """Convert subtree totals to the amounts charged directly to each quota."""
    found = {row: dict(amounts) for row, amounts in table.items()}
    for row, amounts in table.items():
        for kind, amount in amounts.items() if parents[row] >= 0 else ():
            _add(found, parents[row], kind, -amount)
    return found
