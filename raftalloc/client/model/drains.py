"""Build the request that drains a node, at once or for a maintenance window, and find what it replaces."""

from typing import TYPE_CHECKING, NamedTuple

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


class Replaced(NamedTuple):
    """The drain deadline (or 0) and the maintenance windows that a request replaces."""

    deadline_ms: int = 0
    windows: tuple[fleet_pb2.MaintenanceWindow, ...] = ()


def find_replaced(
    node: fleet_pb2.Node | None, request: fleet_pb2.DrainRequest, now_ms: int
) -> Replaced:
    """Compare a request with the node as it was before. A repeat replaces nothing."""
    if node is None:
        return Replaced()
    if not request.duration_ms:
        is_draining = node.state == fleet_pb2.Node.STATE_DRAINING
        is_changed = is_draining and node.drain_deadline_ms != request.deadline_ms
        return Replaced(deadline_ms=node.drain_deadline_ms if is_changed else 0)
    start_ms = request.start_ms or now_ms
    end_ms = start_ms + request.duration_ms
    overlapping = (
        each for each in node.maintenance if each.start_ms < end_ms and start_ms < each.end_ms
    )
    return Replaced(
        windows=tuple(
            each for each in overlapping if (each.start_ms, each.end_ms) != (start_ms, end_ms)
        )
    )
