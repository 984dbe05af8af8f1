"""Convert the requests and responses of the Pools service.

An *elastic* pool has a node template, from which the autoscaler adds nodes. An *order* asks it for
one node. An allocation is *misplaced* if its node's pool excludes it, or it asked for another pool.
"""

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final, cast

from raftalloc.api.v1 import fleet_pb2, pools_pb2, types_pb2
from raftalloc.core import work
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.core.query import pools as views
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests, responses
from raftalloc.values.settings import POOL_NODES_MAX, POOL_PREFERENCE_MAX

if TYPE_CHECKING:
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State

MOVED_MAX: Final = 1_000
MISPLACED_SHOWN_MAX: Final = 1_000
COOLDOWN_DEFAULT_MS: Final = 600_000
STARTUP_DEFAULT_MS: Final = 600_000
_ELASTIC_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,39}")
"""Node IDs start with the pool's name, and reach shell commands and cloud APIs."""


def parse_set_pool(request: pools_pb2.SetPoolRequest) -> pools.SetPool:
    spec = request.spec
    command = pools.SetPool(
        name=validation.required_name("name", spec.name),
        version=validation.int_in_range("version", request.version, ANY_VERSION, 1 << 62),
        policy=requests.parse_policy(spec.policy, 0),  # 0: the pool has no policy of its own.
        dedicated_to=requests.parse_quota_names("dedicated_to", spec.dedicated_to),
    )
    return _with_template(command, spec.elastic) if spec.HasField("elastic") else command


def _with_template(command: pools.SetPool, elastic: pools_pb2.Elasticity) -> pools.SetPool:
    """Add the settings of an elastic pool. Its node template is validated like a real node."""
    if not _ELASTIC_NAME.fullmatch(command.name):
        problem = f"{validation.quote(command.name)} cannot start the ID of a node"
        remedy = "use up to 40 letters, digits, dots, hyphens and underscores, starting with a letter or digit"
        raise InvalidRequest("name", problem, remedy)
    if not (any(elastic.capacity.values()) or elastic.devices):
        raise InvalidRequest("capacity", "is empty", "give the resources of a new node")
    node = requests.parse_register_node(
        fleet_pb2.RegisterNodeRequest(
            node_id=command.name,
            capacity=elastic.capacity,
            devices=elastic.devices,
            attributes=elastic.attributes,
        )
    )
    for kind, _ in node.capacity:
        if kind_scope(kind) != NODE:
            remedy = "omit it, and register a provider in the pool"
            raise InvalidRequest(f"capacity.{kind}", "is cluster-wide", remedy)
    if pools.POOL_ATTRIBUTE in elastic.attributes:
        raise InvalidRequest("attributes.pool", "is set automatically", "omit it")
    max_nodes = validation.int_in_range("max_nodes", elastic.max_nodes, 0, POOL_NODES_MAX)
    min_nodes = validation.int_in_range("min_nodes", elastic.min_nodes, 0, POOL_NODES_MAX)
    if min_nodes > max_nodes:
        problem = f"{min_nodes} is above the maximum of {max_nodes}"
        raise InvalidRequest("min_nodes", problem, "lower the minimum or raise the maximum")
    startup_ms = validation.duration_ms("startup_timeout_ms", elastic.startup_timeout_ms)
    cooldown_ms = validation.duration_ms("cooldown_ms", elastic.cooldown_ms)
    preference = validation.int_in_range("preference", elastic.preference, 0, POOL_PREFERENCE_MAX)
    return replace(
        command,
        capacity=node.capacity,
        devices=node.devices,
        attributes=node.attributes,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        cooldown_ms=cooldown_ms or COOLDOWN_DEFAULT_MS,
        startup_ms=startup_ms or STARTUP_DEFAULT_MS,
        preference=preference,
        consolidate=elastic.consolidate,
    )


def parse_delete_pool(request: pools_pb2.DeletePoolRequest) -> pools.DeletePool:
    return pools.DeletePool(validation.required_name("name", request.name))


def parse_move_nodes(request: pools_pb2.MoveNodesRequest) -> pools.MoveNodes:
    if not request.node_ids:
        raise InvalidRequest("node_ids", "is empty", f"send 1 to {MOVED_MAX} node IDs")
    validation.max_items("node_ids", request.node_ids, MOVED_MAX)
    running = request.running or pools.KEEP
    if running not in pools.RUNNING_WORK_NAMES:
        remedy = f"use one of: {', '.join(pools.RUNNING_WORK_NAMES.values())}"
        raise InvalidRequest("running", f"{running} is not a valid choice", remedy)
    if request.timeout_ms and running == pools.KEEP:
        remedy = "drain or preempt the running work, or omit the timeout"
        raise InvalidRequest("timeout_ms", "is set, but running work is kept", remedy)
    return pools.MoveNodes(
        node_ids=tuple(
            validation.required_name("node_ids", node_id) for node_id in request.node_ids
        ),
        pool=validation.optional_name("pool", request.pool),
        running=running,
        timeout_ms=validation.duration_ms("timeout_ms", request.timeout_ms),
    )


def parse_scale_pool(request: pools_pb2.ScalePoolRequest) -> pools.ScalePool:
    return pools.ScalePool(validation.required_name("name", request.name))


def parse_abandon_order(request: pools_pb2.AbandonOrderRequest) -> pools.AbandonOrder:
    return pools.AbandonOrder(validation.required_name("node_id", request.node_id))


def parse_confirm_removal(request: pools_pb2.ConfirmRemovalRequest) -> pools.ConfirmRemoval:
    return pools.ConfirmRemoval(validation.required_name("node_id", request.node_id))


def set_pool_response(
    request: pools_pb2.SetPoolRequest, outcome: Outcome, state: State
) -> pools_pb2.SetPoolResponse:
    response = pools_pb2.SetPoolResponse(index=outcome.index)
    for view in views.pools(state, request.spec.name):  # At most one pool has the name.
        response.pool.CopyFrom(pool_to_proto(view))
        tenants = view.definition.dedicated_to
        response.unknown_quotas.extend(name for name in tenants if state.quotas.row(name) < 0)
        _add_misplaced(response, state, view.node_ids + view.provider_ids)
    return response


def get_pool_response(view: views.PoolView, state: State) -> pools_pb2.GetPoolResponse:
    response = pools_pb2.GetPoolResponse(
        pool=pool_to_proto(view),
        node_ids=view.node_ids,
        provider_ids=view.provider_ids,
        managed=[
            pools_pb2.ManagedNode(
                node_id=node.node_id,
                stage=node.stage,
                deadline_ms=node.deadline_ms,
                reason=node.reason,
            )
            for node in work.counted(view.managed, 5)
        ],
        index=state.index,
    )
    return _add_misplaced(response, state, view.node_ids + view.provider_ids)


def move_nodes_response(
    request: pools_pb2.MoveNodesRequest, outcome: Outcome, state: State
) -> pools_pb2.MoveNodesResponse:
    node_ids = dict.fromkeys(request.node_ids)
    risks = state.reservations.at_risk.values()
    at_risk = sorted(risk.reservation_id for risk in risks if risk.node_id in node_ids)
    response = pools_pb2.MoveNodesResponse(index=outcome.index, reservations_at_risk=at_risk)
    return _add_misplaced(response, state, tuple(node_ids))


def scale_pool_response(
    request: pools_pb2.ScalePoolRequest, outcome: Outcome, state: State
) -> pools_pb2.ScalePoolResponse:
    """List the new orders, except those that were abandoned before a late retry."""
    order_ids = range(outcome.subject, outcome.subject + outcome.count)
    node_ids = (pools.ordered_node_id(request.name, order_id) for order_id in order_ids)
    nodes = map(state.pools.managed.get, node_ids)
    return pools_pb2.ScalePoolResponse(
        ordered_node_ids=[node.node_id for node in nodes if node and node.stage == pools.ORDERED],
        index=outcome.index,
    )


def _add_misplaced[
    Response: (pools_pb2.SetPoolResponse, pools_pb2.GetPoolResponse, pools_pb2.MoveNodesResponse)
](response: Response, state: State, node_ids: tuple[str, ...]) -> Response:
    """List the allocations on these nodes that their pool excludes."""
    misplaced = views.misplaced(state, node_ids)
    response.misplaced_count = len(misplaced)
    for allocation in work.counted(misplaced[:MISPLACED_SHOWN_MAX], 5):
        response.misplaced.add(
            allocation_id=allocation.allocation_id,
            agent_id=allocation.agent_id,
            node_id=allocation.node_id,
            status=allocation.status,
            deadline_ms=allocation.deadline_ms,
        )
    return response


def pool_to_proto(view: views.PoolView) -> pools_pb2.Pool:
    work.spend(100)
    definition = view.definition
    message = pools_pb2.Pool(
        spec=pools_pb2.PoolSpec(
            name=definition.name,
            policy=cast("types_pb2.Policy.ValueType", definition.policy),
            dedicated_to=definition.dedicated_to,
        ),
        version=definition.version,
        nodes_count=len(view.node_ids),
        providers_count=len(view.provider_ids),
        kinds=map(responses.kind_use_to_proto, view.kinds),
    )
    if view.size is not None:  # Only an elastic pool has a size.
        message.spec.elastic.CopyFrom(
            pools_pb2.Elasticity(
                capacity=dict(definition.capacity),
                devices=definition.devices,
                attributes=dict(definition.attributes),
                min_nodes=definition.min_nodes,
                max_nodes=definition.max_nodes,
                cooldown_ms=definition.cooldown_ms,
                startup_timeout_ms=definition.startup_ms,
                preference=definition.preference,
                consolidate=definition.consolidate,
            )
        )
        message.size.CopyFrom(
            pools_pb2.PoolSize(
                desired=view.size.desired,
                needed=view.size.needed,
                ready=view.size.ready,
                ordered=view.size.ordered,
                removing=sum(node.stage == pools.REMOVING for node in view.managed),
                scaling_due=view.is_scaling_due,
                notes=view.notes,
                retry_ms=view.retry_ms,
            )
        )
    return message
