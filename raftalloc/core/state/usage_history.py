"""What quota nodes have used: the past, which fades by a half-life or begins anew with each day, week or month.

PAST USE of a node is the average of what was charged at and below it, each moment weighted by how long ago it is. With
a half-life it solves  use' = ln 2 / half-life x (charged - use): sampled every s ms that is Kueue's
use <- (1 - A) x use + A x charged, A = 1 - 2^(-s / half-life) (KEP-4136), and but for a factor that all nodes share it
is Slurm's and KAI's decayed usage. With a reset it is the plain average since the period began.

Nothing is ever decayed. Let w(t) be the weight of a moment, 2^(t / half-life) or t itself. Then

    use(t) = (charged(t) x w(t) - GAP) / w(t),    GAP = sum over changes of what was charged x w(when)

so a change costs one addition at each node above it, whatever time has passed, and nodes add up exactly. (Forward
decay: Cormode et al., ICDE'09.) Weights are parts of 2^-64, rounded down: one millisecond of a week's half-life is but
five parts of 2^-32. They never fall as time goes on, so no use is below 0. Once they have doubled 256 times they begin
anew.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import isqrt
from typing import Final

from raftalloc.core.model.calendars import next_start

ONE: Final = 1 << 64
"""The weight of the moment since which is counted."""
HALF_LIFE_MS: Final = 604_800_000
"""Seven days, as with Slurm, where an order wants one and nobody said which."""
HALF_LIFE_MS_MIN: Final = 600_000
PAST_WEIGHT_MAX: Final = 100_000
"""Past use then counts a hundred times what is held now."""
LOOK_MS: Final = 300_000
"""The order of the queue sees past use as it will be when the next whole five minutes are over, if nothing changes: so
it stands meanwhile but for grants, and what has just been granted counts at once (Slurm's PriorityCalcPeriod, Kueue's
usageSamplingInterval and entry penalty)."""
_DOUBLINGS_MAX: Final = 256
_KEPT: Final = 4
"""Weights: of now, and of what the order sees."""
_BITS: Final = 56
"""Of the part of a half-life that has passed: so few that what is rounded off a weight never hides the last of them."""

Amounts = dict[int, int]
"""By kind."""


def _roots() -> tuple[int, ...]:
    """2^(1/2), 2^(1/4), 2^(1/8) ... in parts of 2^-64, rounded down."""
    found = [2 * ONE]
    for _ in range(_BITS):
        found.append(isqrt(found[-1] * ONE))
    return tuple(found[1:])


_ROOTS: Final = _roots()


def power_of_two(part: int, whole: int) -> int:
    """2^(part / whole) in parts of 2^-64, rounded down; never less for a greater part."""
    doublings, rest = divmod(part, whole)
    bits, found = (rest << _BITS) // whole, ONE
    for place, root in enumerate(_ROOTS, 1):
        if bits >> (_BITS - place) & 1:
            found = found * root // ONE
    return found << doublings


class Past:
    """The gaps of quota rows, and since when they are counted.

    on: whether they are at all. ends_ms: when it begins anew; 0: never. Derived: that, `on` and the weights.
    """

    __slots__ = ("_weights", "ends_ms", "gaps", "half_life_ms", "now_ms", "on", "reset", "since_ms")

    def __init__(self) -> None:
        """Nothing is remembered."""
        self.on = False
        self.half_life_ms = self.reset = self.since_ms = self.now_ms = self.ends_ms = 0
        self.gaps: dict[int, Amounts] = {}
        self._weights: dict[int, int] = {}

    def weight(self, at_ms: int) -> int:
        """Of a moment that is not before `since_ms`."""
        known = self._weights.get(at_ms)
        if known is None:
            passed = at_ms - self.since_ms
            known = power_of_two(passed, self.half_life_ms) if self.half_life_ms else passed
            if len(self._weights) == _KEPT:
                self._weights.clear()
            self._weights[at_ms] = known
        return known

    def looks_ms(self) -> int:
        """As of when the order of the queue sees it."""
        return (self.now_ms // LOOK_MS + 1) * LOOK_MS

    def all_used(self, row: int, charged: Amounts, at_ms: int) -> Amounts:
        """The use of a row that is charged with so much, in parts of which `weight` make one canonical unit."""
        weight, gaps = self.weight(at_ms), self.gaps.get(row, {})
        found = {kind: amount * weight for kind, amount in charged.items()}
        for kind, gap in gaps.items():
            found[kind] = found.get(kind, 0) - gap
        return found

    # -- writing: only `evolve` calls these ----------------------------------------------------------------------------

    def charge(self, rows: Iterable[int], kind: int, amount: int) -> None:
        """So much more (or less) is charged at these rows from now on."""
        gap = amount * self.weight(self.now_ms)
        for row in rows:
            gaps = self.gaps.get(row)
            if gaps is None:
                gaps = self.gaps[row] = {}
            gaps[kind] = gaps.get(kind, 0) + gap

    def hang(self, row: int, rows: Iterable[int], sign: int) -> None:
        """All that a row has used comes to these above it, or goes with it."""
        own = self.gaps.get(row, {})
        for above in rows:
            gaps = self.gaps.setdefault(above, {})
            for kind, gap in own.items():
                gaps[kind] = gaps.get(kind, 0) + sign * gap

    def forget(self, row: int) -> None:
        """A row is no node any more; what it used stays with those above it."""
        self.gaps.pop(row, None)

    def begin(
        self,
        half_life_ms: int,
        reset: int,
        charged: Mapping[int, Amounts],
        parents: Sequence[int],
    ) -> None:
        """Count by this half-life or reset from now on, beginning with the averages as they are.

        charged: by row, all of it. What each row itself has used is rounded down, so that nodes go on to add up.
        """
        before = self.weight(self.now_ms) if self.on else 0
        used = self._used_by_row(charged) if before else {}
        self.half_life_ms, self.reset, self.on = half_life_ms, reset, bool(half_life_ms or reset)
        self.count_from(self.now_ms if self.on else 0)
        self.gaps = {}
        weight = self.weight(self.now_ms) if self.on else 0
        if not weight:
            return  # of a period that begins nothing has been used
        for row, amounts in charged.items():
            self.gaps[row] = {kind: amount * weight for kind, amount in amounts.items()}
        for row, parts in _apart(used, parents).items():
            for kind, part in parts.items():
                above = row
                while above >= 0:
                    _add(self.gaps, above, kind, -(part * weight // before))
                    above = parents[above]

    def is_old(self) -> bool:
        """Whether weights have grown so long that it is to begin anew."""
        passed = self.now_ms - self.since_ms
        return self.half_life_ms > 0 and passed >= _DOUBLINGS_MAX * self.half_life_ms

    def count_from(self, since_ms: int) -> None:
        """The moment whose weight is one."""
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
    """Of sums over all that is at and below each row, what is of the row itself."""
    found = {row: dict(amounts) for row, amounts in table.items()}
    for row, amounts in table.items():
        for kind, amount in amounts.items() if parents[row] >= 0 else ():
            _add(found, parents[row], kind, -amount)
    return found
