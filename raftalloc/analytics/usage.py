"""Track mean, peak and time-series utilization for each resource kind.

Utilization is in parts per million of the capacity registered at the time, on nodes and providers
in any state. Each log entry is one instant, so intermediate values within it are ignored.
"""

from collections import Counter
from typing import Final

from raftalloc.analytics.series import Series
from raftalloc.core.model.quantities import Vector

MILLION: Final = 1_000_000


class Usage:
    """Integrates usage and capacity over time. Call `advance` before each change."""

    def __init__(self) -> None:
        self.used: Counter[str] = Counter()
        self.capacity: Counter[str] = Counter()
        self.used_series: Series | None = None
        self.capacity_series: Series | None = None
        self._supplier_capacity: dict[str, Vector] = {}
        self._at_ms = 0
        self._mean_open = True
        self._used_sum: Counter[str] = Counter()
        self._capacity_sum: Counter[str] = Counter()
        self._peaks: dict[str, tuple[int, int]] = {}

    def advance(self, at_ms: int) -> None:
        """Accumulate current usage up to `at_ms`. The first call starts the series."""
        if self.used_series is None or self.capacity_series is None:
            self.used_series, self.capacity_series = Series(at_ms), Series(at_ms)
            self._at_ms = at_ms
        span_ms = at_ms - self._at_ms
        if span_ms <= 0:
            return
        self.used_series.add(at_ms, self.used)
        self.capacity_series.add(at_ms, self.capacity)
        if self._mean_open:
            for kind, total in self.capacity.items():
                self._capacity_sum[kind] += total * span_ms
                self._used_sum[kind] += self.used[kind] * span_ms
        self._at_ms = at_ms

    def freeze_mean(self) -> None:
        """Freeze the mean; the time series continues.

        If no time has elapsed, the mean is the current utilization.
        """
        self._mean_open = False
        if not self._capacity_sum.total():
            self._capacity_sum.update(self.capacity)
            self._used_sum.update(self.used)

    def register(self, supplier_id: str, capacity: Vector) -> None:
        """Set a node's or provider's capacity. An empty vector removes it."""
        self.capacity.subtract(dict(self._supplier_capacity.get(supplier_id, ())))
        self.capacity.update(dict(capacity))
        self._supplier_capacity[supplier_id] = capacity

    def add_demand(self, demand: Vector, count: int = 1) -> None:
        """Add `count` allocations of this demand, or remove them if `count` is negative."""
        for kind, amount in demand:
            self.used[kind] += amount * count

    def update_peaks(self) -> None:
        """Update the peaks after all changes of a log entry have been applied."""
        for kind, used in self.used.items():
            capacity = self.capacity[kind]
            peak_used, peak_capacity = self._peaks.get(kind, (0, 1))
            if used * peak_capacity > peak_used * capacity and capacity > 0:
                self._peaks[kind] = (used, capacity)

    def kinds(self) -> list[str]:
        """Return the resource kinds that have capacity, in registration order."""
        return [kind for kind, total in self.capacity.items() if total > 0]

    def capacity_ms(self) -> dict[str, int]:
        """Return capacity x milliseconds by kind, up to `freeze_mean`."""
        return dict(self._capacity_sum)

    def mean_ppm(self, kind: str) -> int:
        """Return time-averaged utilization, up to `freeze_mean`."""
        return _ppm(self._used_sum[kind], self._capacity_sum[kind])

    def peak_ppm(self, kind: str) -> int:
        """Return the highest instantaneous utilization."""
        return _ppm(*self._peaks.get(kind, (0, 1)))

    def series_ppm(self, kind: str) -> list[int]:
        """Return the mean utilization in each step of the time series."""
        if self.used_series is None or self.capacity_series is None:
            return []
        pairs = zip(
            self.used_series.integrals(kind), self.capacity_series.integrals(kind), strict=True
        )
        return [_ppm(used, capacity) for used, capacity in pairs]


def _ppm(part: int, whole: int) -> int:
    """Return the ratio in parts per million, rounded half up; 0 if `whole` is 0."""
    return (2 * part * MILLION + whole) // (2 * whole) if whole else 0
