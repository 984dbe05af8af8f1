"""From what nodes measure of their own use, as the API has it, to commands of the core."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.commands import MeasureNode
from raftalloc.core.model.quantities import KINDS_MAX, NODE, Vector, scope_of
from raftalloc.core.state.node_load import FULL
from raftalloc.errors import InvalidRequest
from raftalloc.server import checks, convert
from raftalloc.service.leader.heartbeats import VALID_MS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import fleet_pb2


SHARES_MAX: Final = 10_000
"""In one heartbeat: ten kinds of each of a thousand nodes."""


def measured(request: fleet_pb2.HeartbeatRequest) -> dict[str, dict[str, int]]:
    """What the nodes of a heartbeat say of their own use."""
    checks.at_most("measured", request.measured, len(request.node_ids))
    total = sum(len(use.shares) for use in request.measured)
    if total > SHARES_MAX:
        remedy = f"give at most {SHARES_MAX} in one heartbeat"
        raise InvalidRequest("measured", f"has {total} shares", remedy)
    heard, found = frozenset(request.node_ids), {}
    for place, use in enumerate(request.measured):
        field = f"measured[{place}]"
        if use.node_id not in heard or use.node_id in found:
            problem = f"{checks.shown(use.node_id)} is not one of node_ids, or is named twice"
            raise InvalidRequest(f"{field}.node_id", problem, "a node reports itself, once")
        found[use.node_id] = dict(_use_shares(f"{field}.shares", use.shares))
    return found


def measure_node(request: fleet_pb2.MeasureNodeRequest) -> MeasureNode:
    """A node is as busy as this."""
    convert.no_surplus(request)
    node_id = checks.required_name("node_id", request.node_id)
    return MeasureNode(node_id, _use_shares("shares", request.shares), VALID_MS)


def _use_shares(field: str, shares: Mapping[str, int]) -> Vector:
    """Thousandths in use, of kinds that nodes have."""
    found = checks.vector(field, shares, KINDS_MAX, 0)
    for kind, share in found:
        checks.whole(f"{field}.{kind}", share, 0, FULL)
        if scope_of(kind) != NODE:
            raise InvalidRequest(f"{field}.{kind}", "lives on no node", "leave it out")
    return found
