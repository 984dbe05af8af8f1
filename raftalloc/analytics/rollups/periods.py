"""Divide an allocation's life into periods in which its size, place and billing did not change.

A live allocation carries only its current period. Each change writes the previous one to the store, so memory does not
grow with the number of resizes. Time that no stored period covers is reported as unknown.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

from raftalloc.analytics.rollups.allocations import SINCE
from raftalloc.analytics.rollups.chunks import DAY, UNBILLED, ChunkStore, find_chunks
from raftalloc.analytics.rollups.frames import Array, Frame
from raftalloc.analytics.rollups.measures import PATH
from raftalloc.core.model.quantities import Vector

NEVER: Final = (1 << 63) - 1
CONTINUED: Final = "CONTINUED"


class Holding(NamedTuple):
    """The amounts that an allocation holds and is billed for, with their place and payer."""

    demand: Vector
    billed: Vector
    node_id: str
    devices: Vector
    quota: str


class HeldPeriod(NamedTuple):
    """See `HistoryResponse.Period` in events.proto.

    `holding` is None if it is unknown. `is_selected` says whether it passes the filters and the caller's scope.
    """

    start_ms: int
    end_ms: int
    end_reason: str
    holding: Holding | None
    is_selected: bool
    billed_ms: int = 0


def decode_periods(frame: Frame, is_selected: Array) -> Iterator[HeldPeriod]:
    """Return the period of each row of a frame of history rows or ended periods."""
    holdings: Iterable[Holding | None]
    if SINCE in frame.columns:
        starts = frame.decode(SINCE)
        quotas = [path[-1] for path in frame.decode(PATH)]
        columns = map(frame.decode, ("demand", "billed", "node_id", "devices"))
        holdings = map(Holding._make, zip(*columns, quotas, strict=True))
    else:  # Before 0.10.0, a row had only its last size.
        starts = frame.decode("granted_ms")
        holdings = [None] * len(frame)
    ends = frame.decode("ended_ms")
    return map(HeldPeriod, starts, ends, frame.decode("reason"), holdings, is_selected.tolist())


def join_periods(granted_ms: int, earlier: list[HeldPeriod], last: HeldPeriod) -> list[HeldPeriod]:
    """Return periods that cover an allocation's life: fill the gaps, and merge equal neighbours."""
    if last.start_ms <= granted_ms:
        return [last]
    joined: list[HeldPeriod] = []
    for period in (*sorted(earlier, key=attrgetter("start_ms")), last):
        covered_ms = joined[-1].end_ms if joined else granted_ms
        if covered_ms < period.start_ms:
            gap = HeldPeriod(covered_ms, period.start_ms, CONTINUED, None, period.is_selected)
            joined.append(gap)
        if joined and _is_unchanged(joined[-1], period):
            joined[-1] = period._replace(start_ms=joined[-1].start_ms)
        else:
            joined.append(period)
    return joined


def _is_unchanged(before: HeldPeriod, after: HeldPeriod) -> bool:
    return before.holding == after.holding and before.is_selected == after.is_selected


class BilledTime:
    """Measures time in a range as the usage report does: without clock steps and lost periods."""

    def __init__(self, store: ChunkStore, from_ms: int, until_ms: int) -> None:
        self._from_ms = from_ms
        self._until_ms = until_ms
        gaps = find_chunks(store, DAY, UNBILLED, from_ms, NEVER)
        self._gap_starts = [*(gap.first_ms for gap in gaps), NEVER]
        self._gap_ends = [gap.last_ms for gap in gaps]
        self._gap_totals = [0, *accumulate(gap.last_ms - gap.first_ms for gap in gaps)]

    def measure(self, period: HeldPeriod) -> int:
        if period.holding is None or not period.holding.billed:
            return 0
        start_ms = max(period.start_ms, self._from_ms)
        end_ms = min(period.end_ms or NEVER, self._until_ms)
        return max(0, self._without_gaps(end_ms) - self._without_gaps(start_ms))

    def _without_gaps(self, at_ms: int) -> int:
        passed = bisect_right(self._gap_ends, at_ms)
        return min(at_ms, self._gap_starts[passed]) - self._gap_totals[passed]
