"""State in a response which drain or maintenance will end an allocation."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import types_pb2
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.query.outages import has_outages, next_outage

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.core.query.outages import Outage
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call


def add_to_read(state: State, allocations: Iterable[types_pb2.Allocation], call: Call) -> None:
    """Set the outages in the response to a call that needs the `view` permission."""
    if has_outages(state):
        view = call.view(state)
        for allocation in allocations:
            _set_earliest(allocation, _find_outages(state, allocation), view)


def add_to_write(state: State, allocation: types_pb2.Allocation, call: Call) -> None:
    """Set the outage of a changed allocation. The right to change it does not reveal its nodes."""
    if has_outages(state) and (outages := _find_outages(state, allocation)):
        scope = call.authority.scope_of(VIEW)
        _set_earliest(allocation, outages, TenantView(state, scope, call.principal))


def _find_outages(state: State, allocation: types_pb2.Allocation) -> list[Outage]:
    if allocation.state == types_pb2.Allocation.STATE_ENDED:
        return []
    node_ids = set(allocation.suppliers.values())
    return [outage for node_id in node_ids if (outage := next_outage(state, node_id))]


def _set_earliest(
    allocation: types_pb2.Allocation, outages: list[Outage], view: TenantView | None
) -> None:
    visible = [each for each in outages if view is None or view.sees_node(each.node_id)]
    if visible:
        allocation.outage.CopyFrom(types_pb2.Outage(**min(visible)._asdict()))
