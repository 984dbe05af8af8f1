"""Read the nodes and providers of allocations, and find when they go out of service."""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1 import fleet_pb2, types_pb2
from raftalloc.errors import Forbidden, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.client import Client

_SINGLE_READS_MAX: Final = 16
"""For more suppliers, page through the fleet until all are found."""
_PAST_READS_MAX: Final = 4
"""The same for a past state, whose reads count against a principal's limit on calls."""


class Outage(NamedTuple):
    """The time at which a drain or maintenance ends the work that is still on a supplier."""

    at_ms: int
    cause: str
    node_id: str


def supplier_ids(allocations: Iterable[types_pb2.Allocation]) -> list[str]:
    """Return the nodes and providers of the allocations that have not ended."""
    live = (each for each in allocations if each.state != types_pb2.Allocation.STATE_ENDED)
    return [name for each in live for name in each.suppliers.values()]


async def read_suppliers(
    client: Client, node_ids: Iterable[str], *, at_index: int = 0, at_time_ms: int = 0
) -> list[fleet_pb2.Node]:
    """Read nodes and providers, except those that are gone or hidden from the caller."""
    missing = set(node_ids)
    nodes: list[fleet_pb2.Node] = []
    reads_max = _PAST_READS_MAX if at_index or at_time_ms else _SINGLE_READS_MAX
    for node_id in sorted(missing) if len(missing) <= reads_max else ("",):
        request = fleet_pb2.ListNodesRequest(
            node_id=node_id, at_index=at_index, at_time_ms=at_time_ms
        )
        with suppress(Forbidden, Rejected):
            async with aclosing(client.fleet.list_all_nodes(request)) as listed:
                async for node in listed:
                    if node.node_id in missing:
                        missing.remove(node.node_id)
                        nodes.append(node)
                    if not missing:
                        break
    return nodes


def find_outages(nodes: Iterable[fleet_pb2.Node]) -> list[Outage]:
    """Return the drain deadlines and the starts of upcoming maintenance, earliest first."""
    outages = []
    for node in nodes:
        if node.state == fleet_pb2.Node.STATE_DRAINING and node.drain_deadline_ms:
            outages.append(Outage(node.drain_deadline_ms, "drain", node.node_id))
        upcoming = (window for window in node.maintenance if not window.open)
        outages += [Outage(window.start_ms, "maintenance", node.node_id) for window in upcoming]
    return sorted(outages)
