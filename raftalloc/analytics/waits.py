"""Exact queue wait statistics by priority, in milliseconds.

Most waits are 0 and job array members start together, so a count per distinct value takes far less
memory than the samples.
"""


class WaitHistogram:
    """An exact histogram of wait times for each priority."""

    def __init__(self) -> None:
        self._counts: dict[int, dict[int, int]] = {}

    def add(self, priority: int, waited_ms: int, count: int = 1) -> None:
        """Record `count` grants with the same wait."""
        histogram = self._counts.setdefault(priority, {})
        histogram[waited_ms] = histogram.get(waited_ms, 0) + count

    def priorities(self) -> list[int]:
        """Return the priorities that have grants, highest first."""
        return sorted(self._counts, reverse=True)

    def count(self, priority: int) -> int:
        """Return the number of grants at a priority."""
        return sum(self._counts.get(priority, {}).values())

    def mean_ms(self, priority: int) -> int:
        """Return the mean wait, rounded down, or 0 if there are no grants."""
        histogram = self._counts.get(priority, {})
        total = sum(waited_ms * count for waited_ms, count in histogram.items())
        return total // max(1, sum(histogram.values()))

    def quantile_ms(self, priority: int, percent: int) -> int:
        """Return the nearest-rank percentile wait, or 0 if there are no grants."""
        assert 0 < percent <= 100
        histogram = self._counts.get(priority, {})
        rank = -(-percent * sum(histogram.values()) // 100)
        seen = 0
        for waited_ms in sorted(histogram):
            seen += histogram[waited_ms]
            if seen >= rank:
                return waited_ms
        return 0
