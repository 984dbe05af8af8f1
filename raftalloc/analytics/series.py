"""A time series with a bounded number of equal steps.

The total duration is not known in advance. Steps start at one millisecond; when they run out,
adjacent pairs merge and the width doubles. Values are integrals (amount x ms), so merging loses
only resolution.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

STEPS_MAX: Final = 512
"""Maximum steps kept. At least half are in use once the series spans this many milliseconds."""


class Series:
    """Named integrals of piecewise constant amounts, starting at `origin_ms`."""

    def __init__(self, origin_ms: int) -> None:
        self.origin_ms = origin_ms
        self.step_ms = 1
        self.end_ms = origin_ms
        self._columns: dict[str, list[int]] = defaultdict(lambda: [0] * STEPS_MAX)

    def add(self, end_ms: int, amounts: Mapping[str, int]) -> None:
        """Extend the series to `end_ms` with constant amounts. Omitted names count as 0."""
        assert end_ms >= self.end_ms
        while end_ms - self.origin_ms > self.step_ms * STEPS_MAX:
            self._downsample()
        at_ms = self.end_ms
        columns = self._columns
        while at_ms < end_ms:
            step, elapsed_ms = divmod(at_ms - self.origin_ms, self.step_ms)
            span_ms = min(end_ms - at_ms, self.step_ms - elapsed_ms)
            for name, amount in amounts.items():
                columns[name][step] += amount * span_ms
            at_ms += span_ms
        self.end_ms = end_ms

    def length(self) -> int:
        """Return the number of steps, including a partial last step."""
        return -(-(self.end_ms - self.origin_ms) // self.step_ms)

    def integrals(self, name: str) -> list[int]:
        """Return amount x milliseconds for each step."""
        return self._columns.get(name, [0] * STEPS_MAX)[: self.length()]

    def _downsample(self) -> None:
        self.step_ms *= 2
        rest = [0] * (STEPS_MAX // 2)
        for column in self._columns.values():
            column[:] = [a + b for a, b in zip(column[::2], column[1::2], strict=True)] + rest
