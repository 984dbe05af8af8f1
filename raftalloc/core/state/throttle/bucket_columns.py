"""One token bucket of every copy of a limit, as columns. Each operation equals that of `Bucket`."""

from copy import copy
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.throttling.throttle import SLOTS
from raftalloc.core.state.throttle.buckets import MILLI, Bucket

ABSENT: Final = 0
ACTIVE: Final = -1
"""Values of `BucketColumns.ranks`. A retired bucket has a positive one."""
_LEVEL_MAX: Final = 2**61
"""Larger levels are kept as Python integers, so that no sum overflows."""


class BucketColumns:
    """The buckets of one dimension and period, with a row for each copy.

    Attributes:
        ranks: `ABSENT`, `ACTIVE`, or a number that orders a copy's retired buckets from the oldest.
        scale: The value in `levels` that equals one token.
    """

    def __init__(self, dimension: str, period_ms: int, capacity: int) -> None:
        self.dimension = dimension
        self.period_ms = period_ms
        self.scale = period_ms
        # Only a fallback share gives rates finer than this. Without one, far larger limits fit into int64.
        self._unit = MILLI
        self.ranks, self.rates, self.bursts, self.levels = (
            np.zeros(capacity, np.int64) for _ in range(4)
        )

    def get(self, row: int) -> Bucket:
        rate, level = self.rates.item(row) * self._unit, self.levels.item(row) * self._unit
        return Bucket(self.dimension, self.period_ms, rate, self.bursts.item(row), level)

    def put(self, row: int, bucket: Bucket, rank: int) -> None:
        self._fit_unit(bucket)
        level = bucket.level // self._unit
        if abs(level) >= _LEVEL_MAX:
            self.levels = self.levels.astype(object, copy=False)
        self.ranks[row] = rank
        self.rates[row] = bucket.rate // self._unit
        self.bursts[row] = bucket.burst
        self.levels[row] = level

    def move(self, source: int, target: int) -> None:
        self.put(target, self.get(source), self.ranks.item(source))
        self.ranks[source] = ABSENT

    def resized(self, capacity: int) -> BucketColumns:
        """Return a copy with more or fewer rows."""
        other = copy(self)
        other.ranks, other.rates, other.bursts, other.levels = (
            resized(column, capacity)
            for column in (self.ranks, self.rates, self.bursts, self.levels)
        )
        return other

    def levels_after(self, elapsed_ms: Column) -> Column:
        full = _multiply(self.bursts, self.scale)
        levels: Column = np.minimum(self.levels + _multiply(self.rates, elapsed_ms), full)
        # A concurrency bucket is never charged, so it is always full.
        return np.where(self.ranks == ACTIVE, full, levels) if self.dimension == SLOTS else levels

    def refill(self, elapsed_ms: Column) -> None:
        """Refill the buckets, and drop the retired ones that are then full."""
        self._set_levels(self.levels_after(elapsed_ms))
        self.ranks[(self.ranks > 0) & self._is_full()] = ABSENT

    def drop_unused(self, held: Column) -> None:
        """Drop the buckets that are full, and in which nothing is held."""
        self.ranks[self._is_full() & (held == 0)] = ABSENT

    def retire(self, held: Column, rank: int) -> None:
        """Retire the active buckets, and charge them for their holds."""
        is_active = self.ranks == ACTIVE
        amounts = self.rates * self._unit // MILLI
        debt_max = _multiply(np.maximum(self.bursts, amounts), self.scale)
        lowest = np.minimum(self.levels, -debt_max)
        self._set_levels(np.maximum(self.levels - _multiply(held * is_active, self.scale), lowest))
        self.ranks[is_active] = rank

    def activate(self, new: Bucket, replaced: list[BucketColumns]) -> None:
        """Give every copy the bucket `new`. One that lacks it takes the lowest balance in `replaced`."""
        self._fit_unit(new)
        tokens = np.full(len(self.ranks), new.burst)
        for other in replaced:
            lower = np.minimum(tokens, other.levels // other.scale)
            tokens = np.where(other.ranks == ABSENT, tokens, lower)
        self.rates[:] = new.rate // self._unit
        self.bursts[:] = new.burst
        kept = np.minimum(self.levels, _multiply(self.bursts, self.scale))
        self._set_levels(np.where(self.ranks == ABSENT, _multiply(tokens, self.scale), kept))
        self.ranks[:] = ACTIVE

    def _fit_unit(self, bucket: Bucket) -> None:
        if bucket.rate % self._unit or bucket.level % self._unit:
            self._set_levels(_multiply(self.levels, self._unit))
            self.rates *= self._unit
            self.scale *= self._unit
            self._unit = 1

    def _is_full(self) -> Mask:
        is_full: Mask = self.levels >= _multiply(self.bursts, self.scale)
        return is_full

    def _set_levels(self, levels: Column) -> None:
        self.levels = levels.astype(
            object if _magnitude(levels) >= _LEVEL_MAX else np.int64, copy=False
        )


def resized(table: Column, capacity: int) -> Column:
    """Return a copy that is cut, or padded with zeros."""
    result = np.zeros((capacity, *table.shape[1:]), table.dtype)
    result[: len(table)] = table[:capacity]
    return result


def _multiply(values: Column, factors: Column | int) -> Column:
    may_overflow = _magnitude(values) * _magnitude(factors) >= _LEVEL_MAX
    return (values.astype(object) if may_overflow else values) * factors


def _magnitude(values: Column | int) -> int:
    return max(int(np.max(values)), -int(np.min(values)))
