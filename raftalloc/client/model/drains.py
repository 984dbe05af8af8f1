"""Build the request that drains a node, at once or for a maintenance window."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.model.reservations import positive_ms
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.values.times import Duration


def build_drain_request(
    node_id: str, *, deadline_ms: int, start_ms: int, duration: Duration | None, in_place: bool
) -> fleet_pb2.DrainRequest:
    """Check the combination of options, or raise `InvalidRequest`. A time of 0 is unset."""
    duration_ms = positive_ms(duration, "duration")
    if start_ms and not duration_ms:
        remedy = "give the length of the maintenance window, such as 4h"
        raise InvalidRequest("duration", "is required with a start", remedy)
    if duration_ms and deadline_ms:
        remedy = "omit it: the start of a maintenance window is its deadline"
        raise InvalidRequest("deadline", "cannot be combined with a duration", remedy)
    return fleet_pb2.DrainRequest(
        node_id=node_id,
        deadline_ms=deadline_ms,
        in_place=in_place,
        start_ms=start_ms,
        duration_ms=duration_ms,
    )
