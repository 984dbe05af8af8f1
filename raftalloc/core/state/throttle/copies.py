"""Keep the buckets of a limit's copies in columns, so that a change reaches all of them in a few array operations.

A change leaves each copy's `Limit` record outdated until that copy is next stored, and a read takes the buckets
from here. That gives the same result as changing every record, so the table affects no decision and is not in a
snapshot. It keeps no history, so the cost of a read does not depend on the number of changes.
"""

from collections.abc import Iterator, Sequence
from copy import copy
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.throttling.throttle import DIMENSIONS, REQUESTS, SLOTS, LimitSpec
from raftalloc.core.state.throttle.bucket_columns import ABSENT, ACTIVE, BucketColumns, resized
from raftalloc.core.state.throttle.buckets import RETIRED_MAX, Bucket, Limit
from raftalloc.core.state.throttle.compaction import compacted

_VERSION, _UPDATED_MS, _IS_LEASED = range(3)
_HELD: Final = {dimension: 3 + offset for offset, dimension in enumerate((*DIMENSIONS, SLOTS))}
"""The fields of `Copies._cells`."""
_CAPACITY_MIN: Final = 8


class Copies:
    """The stored copies of one limit.

    Attributes:
        spec: The current configuration.
        repeated_ms: When that configuration was last set again, or 0. The buckets lack their refill until then.
    """

    def __init__(self, spec: LimitSpec) -> None:
        self.spec = spec
        self.repeated_ms = 0
        self._version = 0  # The number of changes.
        self._scopes: list[str] = []
        self._rows: dict[str, int] = {}
        self._cells: Column = np.zeros((_CAPACITY_MIN, 3 + len(_HELD)), np.int64)
        self._buckets: dict[tuple[str, int], BucketColumns] = {}

    def __len__(self) -> int:
        return len(self._scopes)

    def __iter__(self) -> Iterator[str]:
        return iter(self._scopes)

    def put(self, limit: Limit) -> None:
        """Record a copy that has the current configuration."""
        row = self._rows.get(limit.scope)
        if row is None:
            row = self._rows[limit.scope] = len(self._scopes)
            self._scopes.append(limit.scope)
            if row == len(self._cells):
                self._resize(row + row // 4)
        held = dict(limit.held)
        fields = self._version, limit.updated_ms, bool(limit.leased_spec.rates)
        self._cells[row] = *fields, *(held.get(dimension, 0) for dimension in _HELD)
        for columns in self._buckets.values():
            columns.ranks[row] = ABSENT
        for bucket in limit.buckets:
            self._columns_of(bucket).put(row, bucket, ACTIVE)
        for rank, bucket in enumerate(limit.retired, 1):
            self._columns_of(bucket).put(row, bucket, rank)

    def discard(self, scope: str) -> None:
        """Remove a copy by moving the last row into its place."""
        row, last = self._rows[scope], len(self._scopes) - 1
        self._scopes[row] = self._scopes[last]
        self._rows[self._scopes.pop()] = row
        del self._rows[scope]
        self._cells[row] = self._cells[last]
        for columns in self._buckets.values():
            columns.move(last, row)
        self._rows = compacted(self._rows)
        if _CAPACITY_MIN <= last < len(self._cells) // 2:
            self._resize(last)

    def is_outdated(self, scope: str) -> bool:
        """Return whether the limit has been set since a copy was stored."""
        return self._version > 0 and self._cells.item(self._rows[scope], _VERSION) < self._version

    def read(self, outdated: Limit) -> Limit:
        """Return a copy with its buckets from the table."""
        row = self._rows[outdated.scope]
        active = (self._buckets[rate.dimension, rate.period_ms] for rate in self.spec.rates)
        ranked = {columns.ranks.item(row): columns for columns in self._buckets.values()}
        return outdated._replace(
            spec=self.spec,
            updated_ms=self._cells.item(row, _UPDATED_MS),
            buckets=tuple(columns.get(row) for columns in active),
            retired=tuple(ranked[rank].get(row) for rank in sorted(ranked) if rank > 0),
        )

    def capture(self) -> Copies:
        """Return a table for `is_outdated` and `read`, as of now."""
        captured = copy(self)
        if self._version:
            captured._rows = self._rows.copy()
            captured._resize(len(self))
        return captured

    def leased(self) -> list[str]:
        """Return the copies with fallback leases, whose rates `reconfigure` cannot compute."""
        rows = np.flatnonzero(self._cells[: len(self), _IS_LEASED])
        return [self._scopes[row] for row in rows.tolist()]

    def most_used(self, now_ms: int) -> list[str]:
        """Return, for each bucket, the copy that has the fewest tokens available."""
        rows = []
        elapsed_ms = self._elapsed_ms(now_ms)
        for rate in self.spec.rates:
            work.spend(len(self) // 50)
            columns = self._buckets[rate.dimension, rate.period_ms]
            available = columns.levels_after(elapsed_ms) // columns.scale - self._held_in(columns)
            rows.append(int(available[: len(self)].argmin()))
        return [self._scopes[row] for row in rows]

    def repeat(self, now_ms: int) -> None:
        """Set the current configuration again, which only refills the buckets."""
        self._version += 1
        self.repeated_ms = now_ms

    def reconfigure(self, spec: LimitSpec, buckets: Sequence[Bucket], now_ms: int) -> None:
        """Do what `throttle.buckets.reconfigure` does, for every copy. `buckets` are those of `spec`."""
        elapsed_ms = self._elapsed_ms(now_ms)
        for columns in work.counted(self._buckets.values(), len(self) // 20):
            columns.refill(elapsed_ms)
        keys = [(bucket.dimension, bucket.period_ms) for bucket in buckets]
        removed = {key: columns for key, columns in self._buckets.items() if key not in keys}
        for columns in removed.values():
            columns.drop_unused(self._held_in(columns))
        for bucket in work.counted(buckets, len(self) // 20):
            replaced = [each for each in removed.values() if each.dimension == bucket.dimension]
            self._columns_of(bucket).activate(bucket, replaced)
        if removed:
            self._retire(removed)
        self._cells[:, _UPDATED_MS] = now_ms
        self._version += 1
        self.spec = spec
        self.repeated_ms = 0

    def _retire(self, removed: dict[tuple[str, int], BucketColumns]) -> None:
        newest = max(0, *(int(columns.ranks.max()) for columns in removed.values()))
        for rank, rate in enumerate(self.spec.rates, newest + 1):
            if columns := removed.get((rate.dimension, rate.period_ms)):
                columns.retire(self._held_in(columns), rank)
        if len(removed) > RETIRED_MAX:
            ranks = np.sort([columns.ranks for columns in removed.values()], axis=0)
            for columns in removed.values():
                columns.ranks[columns.ranks < ranks[-RETIRED_MAX]] = ABSENT
        for key, columns in removed.items():
            if not columns.ranks[: len(self)].any():
                del self._buckets[key]

    def _columns_of(self, bucket: Bucket) -> BucketColumns:
        key = bucket.dimension, bucket.period_ms
        if key not in self._buckets:
            self._buckets[key] = BucketColumns(*key, len(self._cells))
        return self._buckets[key]

    def _held_in(self, columns: BucketColumns) -> Column:
        held = self._cells[:, _HELD[columns.dimension]]
        return held + self._cells[:, _HELD[REQUESTS]] if columns.dimension == SLOTS else held

    def _elapsed_ms(self, now_ms: int) -> Column:
        elapsed_ms = now_ms - self._cells[:, _UPDATED_MS]
        elapsed_ms[len(self) :] = 0  # Unused rows must not call for Python integers.
        return elapsed_ms

    def _resize(self, capacity: int) -> None:
        self._cells = resized(self._cells, capacity)
        self._buckets = {key: columns.resized(capacity) for key, columns in self._buckets.items()}
