"""Convert the calls of an external scheduler, such as Kubernetes, that chooses nodes itself."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.core.model.fleet import node_assignments
from raftalloc.core.model.quantities import NODE, Vector, kind_scope
from raftalloc.core.query.restrictions import closed_pools, model_restrictions, restrictions
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State

IDS_MAX: Final = 10_000


def parse_rebind(request: allocator_pb2.RebindRequest) -> node_assignments.Rebind:
    """Convert a report of the node on which an allocation's work really runs."""
    demand: Vector = ()
    if request.resources:
        demand, _ = requests.parse_demand(request.resources, ())
    for kind, amount in demand:
        if kind_scope(kind) != NODE:
            raise InvalidRequest(f"resources.{kind}", "comes from a provider", "use Resize")
        validation.int_in_range(
            f"resources.{kind}", amount, 1, node_assignments.UNCHECKED_AMOUNT_MAX
        )
    return node_assignments.Rebind(
        allocation_id=validation.required_id("allocation_id", request.allocation_id),
        token=requests.parse_fencing_token(request.fencing_token),
        agent_id=validation.required_name("agent_id", request.agent_id),
        node_id=validation.required_name("node_id", request.node_id),
        demand=demand,
        running=_parse_ids("running_ids", request.running_ids),
    )


def parse_replace_victims(
    request: allocator_pb2.ReplaceVictimsRequest,
) -> node_assignments.ReplaceVictims:
    """Convert a request to spare an allocation from preemption, by choosing other victims."""
    return node_assignments.ReplaceVictims(
        allocation_id=validation.required_id("allocation_id", request.allocation_id),
        token=requests.parse_fencing_token(request.fencing_token),
        agent_id=validation.required_name("agent_id", request.agent_id),
        excluded=_parse_ids("excluded_ids", request.excluded_ids),
    )


def _parse_ids(field: str, ids: Sequence[int]) -> tuple[int, ...]:
    validation.max_items(field, ids, IDS_MAX)
    return tuple(sorted({validation.required_id(field, allocation_id) for allocation_id in ids}))


def replace_victims_response(
    _request: allocator_pb2.ReplaceVictimsRequest, outcome: Outcome, _state: State
) -> allocator_pb2.ReplaceVictimsResponse:
    return allocator_pb2.ReplaceVictimsResponse(index=outcome.index, spared=outcome.count > 0)


def list_restrictions(
    request: fleet_pb2.ListRestrictionsRequest, state: State, principal: str
) -> fleet_pb2.ListRestrictionsResponse:
    """List the limits on nodes and pools that an external scheduler cannot see for itself."""
    cluster = validation.required_name("cluster", request.cluster)
    agent_type = validation.required_name("agent_type", request.agent_type)
    until_ms = validation.int_in_range("until_ms", request.until_ms, 0, 1 << 62)
    return fleet_pb2.ListRestrictionsResponse(
        index=state.index,
        closed_pools=closed_pools(state, agent_type),
        gpu_models=[
            fleet_pb2.ModelRestriction(kind=kind, node_ids=nodes, allocation_ids=ids)
            for kind, nodes, ids in model_restrictions(state, principal, cluster, agent_type)
        ],
        nodes=[
            fleet_pb2.NodeRestriction(
                node_id=restriction.node_id,
                closed=restriction.is_closed,
                avoided=restriction.is_avoided,
                limited=restriction.limit is not None,
                limit=dict(restriction.limit or ()),
            )
            for restriction in restrictions(state, principal, cluster, agent_type, until_ms)
        ],
    )
