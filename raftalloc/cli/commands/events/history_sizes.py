"""Join the periods of an allocation in the history into one entry for each size."""

from collections import Counter
from dataclasses import dataclass
from fractions import Fraction
from typing import TYPE_CHECKING

from raftalloc.api.v1 import events_pb2
from raftalloc.client.model.history import billed_unit_hours

if TYPE_CHECKING:
    from collections.abc import Mapping

Row = events_pb2.HistoryResponse.Row
Period = events_pb2.HistoryResponse.Period


@dataclass(slots=True)
class Size:
    """A part of an allocation's life without a resize.

    Attributes:
        periods: Its periods in the requested time range, oldest first.
        end_ms: The time of the next resize or of the allocation's end, or 0.
        waited_ms: The allocation's time in the queue, in its first listed size only.
        was_preempted: Set in its last listed size only.
    """

    periods: list[Period]
    start_ms: int
    end_ms: int = 0
    end_reason: str = ""
    waited_ms: int = 0
    was_preempted: bool = False

    @property
    def latest(self) -> Period:
        return self.periods[-1]

    @property
    def is_known(self) -> bool:
        return all(period.known for period in self.periods)

    @property
    def payers(self) -> list[str]:
        """The quotas that paid in the requested time range, in order. If none did, the latest one."""
        paid = dict.fromkeys(period.quota for period in self.periods if period.billed_ms)
        return list(paid) or [self.latest.quota]

    @property
    def unit_hours(self) -> Mapping[str, Fraction | int]:
        total: Counter[str] = Counter()
        for period in self.periods:
            total.update(billed_unit_hours(period))
        return total


def sizes_of(row: Row) -> list[Size]:
    """Return an allocation's sizes, oldest first. An unknown period joins the size that follows it."""
    first, *later = row.periods
    sizes = [Size([first], row.resized_ms or row.granted_ms, waited_ms=row.waited_ms)]
    for period in later:
        size = sizes[-1]
        if size.latest.known and size.latest.resources != period.resources:
            size.end_ms = size.latest.end_ms
            size.end_reason = "RESIZED"
            sizes.append(Size([period], period.start_ms))
        else:
            size.periods.append(period)
    last = sizes[-1]
    is_resized_later = last.latest.end_reason == "RESIZED"
    last.end_ms = last.latest.end_ms if is_resized_later else row.ended_ms
    last.end_reason = "RESIZED" if is_resized_later else row.end_reason
    last.was_preempted = row.preempted or row.end_reason == "PREEMPTED"
    return sizes
