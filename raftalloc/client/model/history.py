"""The periods of an allocation in the history."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from fractions import Fraction

from raftalloc.api.v1 import events_pb2, types_pb2
from raftalloc.core.model.quantities import unit_scale
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.times import HOUR_MS, to_datetime


@dataclass(frozen=True, slots=True)
class HistoryPeriod:
    """A part of an allocation's life in which its size, place and billing did not change.

    Attributes:
        started_at: Time of the grant or change that began it.
        ended_at: End time, or None if it continues.
        known: Whether the following attributes were recorded. Otherwise they are empty.
        resources: Whole units by resource kind.
        node_id: The node; empty if only providers supplied resources.
        gpu_cards: The numbers of its GPUs on that node.
        quota: The quota that pays.
        unit_hours: Its share of the usage report for the same time range, by resource kind.
    """

    started_at: datetime | None
    ended_at: datetime | None
    known: bool
    resources: Mapping[str, int | float]
    node_id: str
    gpu_cards: tuple[int, ...]
    quota: str
    unit_hours: Mapping[str, Fraction]

    @classmethod
    def of(cls, period: events_pb2.HistoryResponse.Period) -> HistoryPeriod:
        """Convert from the protobuf message."""
        return cls(
            started_at=to_datetime(period.start_ms),
            ended_at=to_datetime(period.end_ms),
            known=period.known,
            resources=vector_to_whole_units(period.resources),
            node_id=period.node_id,
            gpu_cards=tuple(sorted(map(int, period.devices))),
            quota=period.quota,
            unit_hours=billed_unit_hours(period),
        )


def billed_unit_hours(period: events_pb2.HistoryResponse.Period) -> dict[str, Fraction]:
    return {
        kind: Fraction(amount * period.billed_ms, unit_scale(kind) * HOUR_MS)
        for kind, amount in period.billed_resources.items()
    }


def priority_of(row: events_pb2.HistoryResponse.Row) -> str:
    """Return the name of a row's priority class, or an empty string if it was not recorded."""
    return types_pb2.Priority.Name(row.priority).removeprefix("PRIORITY_") if row.priority else ""
