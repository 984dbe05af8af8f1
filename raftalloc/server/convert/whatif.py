"""Convert what-if steps to commands, with the same validation as the real RPCs.

A what-if query applies a list of writes, its *steps*, to a copy of the state. An omitted agent id
or fencing token is filled in from that copy.
"""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, types_pb2
from raftalloc.core.decide import quotas
from raftalloc.core.model import commands
from raftalloc.core.query import views
from raftalloc.core.quota.agent_types import match_agent_type
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import local_requests, requests
from raftalloc.server.convert import quotas as convert_quotas
from raftalloc.server.convert.quotas import check_targets, parse_adjustments, parse_apply_quotas
from raftalloc.server.convert.reservations import match_quota
from raftalloc.server.convert.write_rpcs import WRITE_RPCS
from raftalloc.values.settings import WHAT_IF_STEPS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sized

    from raftalloc.api.v1 import simulation_pb2
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.placement import DefaultPolicy


PLACEHOLDER_AGENT: Final = "nobody"
ADVANCE: Final = "advance_ms"
_NO_IDEMPOTENCY: Final = types_pb2.Idempotency()
_READ_ONLY_FIELDS: Final = ("name", "allowance", "version")


def check_step_count(steps: Sized) -> None:
    if not steps:
        raise InvalidRequest("steps", "is empty", f"send 1 to {WHAT_IF_STEPS_MAX} steps")
    validation.max_items("steps", steps, WHAT_IF_STEPS_MAX)


def step_name(step: simulation_pb2.WhatIfStep) -> str:
    """Return the name of the step's `what` field. Raises InvalidRequest if it is unset."""
    name = step.WhichOneof("what")
    if name is None:
        raise InvalidRequest("what", "is required", "set one operation per step")
    return str(name)


class StepConverter:
    """Converts steps for one principal, which is confined to the quota subtrees `within`, if any."""

    def __init__(
        self, *, default_policy: DefaultPolicy, principal: str, within: tuple[str, ...] = ()
    ) -> None:
        self._within = within
        self._default_policy = default_policy
        self._principal = principal

    def to_envelope(
        self, step: simulation_pb2.WhatIfStep, state: State
    ) -> commands.CommandEnvelope:
        """Convert any step other than `advance_ms` and `edit_prices`. Raises InvalidRequest."""
        name = step_name(step)
        request = getattr(step, name)
        if isinstance(request, str):  # `lose_node` and `return_node` hold just a node id.
            command = _NODE_LIVENESS_STEPS[name](validation.required_name("node_id", request))
            return commands.CommandEnvelope(command, commands.Origin(self._principal))
        if name == "allocate":
            allocate = requests.parse_allocate(request, self._default_policy)
            command = local_requests.place(state, request, allocate)
        elif name == "reserve":
            command = match_quota(state, request, self._within)
        elif name in _CUSTOM_STEPS:
            command = _CUSTOM_STEPS[name](request, state)
        else:
            command = WRITE_RPCS[type(request)].to_command(request)
        explicit_type = getattr(request, "agent_type", "")
        command = match_agent_type(state, command, explicit_type, self._within)
        idempotency = getattr(request, "idempotency", _NO_IDEMPOTENCY)
        return commands.CommandEnvelope(
            command, requests.parse_origin(self._principal, idempotency)
        )


def _with_holder_defaults[
    HolderRequest: (
        allocator_pb2.RenewRequest,
        allocator_pb2.ResizeRequest,
        allocator_pb2.ReleaseRequest,
    )
](request: HolderRequest, state: State) -> HolderRequest:
    """Fill in an omitted agent id and fencing token.

    If the allocation is not live, placeholders pass validation so that the core rejects it.
    """
    allocation = views.allocation(state, request.allocation_id)
    completed = type(request)()
    completed.CopyFrom(request)
    completed.agent_id = request.agent_id or (
        allocation.agent_id if allocation else PLACEHOLDER_AGENT
    )
    completed.fencing_token = request.fencing_token or (allocation.token if allocation else 1)
    return completed


def _cancel(request: allocator_pb2.CancelRequest, state: State) -> commands.Command:
    waiting = views.pending_request(state, request.request_id)
    completed = allocator_pb2.CancelRequest()
    completed.CopyFrom(request)
    completed.agent_id = request.agent_id or (waiting.agent_id if waiting else PLACEHOLDER_AGENT)
    return requests.parse_cancel(completed)


def _adjust_quota(request: simulation_pb2.AdjustQuotaStep, state: State) -> commands.Command:
    """Build the command that sets one adjustment rule, and keeps the rest of the quota."""
    name = validation.required_name("agent_type", request.agent_type)
    (rule,) = parse_adjustments("adjustment", [request.adjustment])
    quota = quotas.current_quota_node(state, name)
    if quota is None:
        problem = f"quota {validation.quote(name)} not found"
        raise InvalidRequest("agent_type", problem, "create it in an earlier step")
    quota = quotas.with_adjustment(quota, rule)
    check_targets("adjustment", quota.limits, quota.allowance)
    return commands.ApplyQuotas((quota,))


def _change_quota(request: simulation_pb2.ChangeQuotaStep, state: State) -> commands.Command:
    """Change the fields that the step lists in `given`, and keep the rest of the quota."""
    name = validation.required_name("node.name", request.node.name)
    current = quotas.current_quota_node(state, name)
    quota = quotas_pb2.QuotaNode(name=name)
    if current is not None:
        quota = convert_quotas.definition_to_proto(current)
    for index, field in enumerate(request.given):
        _copy_field(f"given[{index}]", field, quota, request.node)
    return parse_apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]))


def _copy_field(
    field_path: str, name: str, quota: quotas_pb2.QuotaNode, source: quotas_pb2.QuotaNode
) -> None:
    """Copy one field of a quota or its `allowance`, clearing it if unset in `source`."""
    target_source_pairs: list[tuple[Any, Any]] = [
        (quota, source),
        (quota.allowance, source.allowance),
    ]
    for target, source_part in target_source_pairs:
        if name in source_part.DESCRIPTOR.fields_by_name and name not in _READ_ONLY_FIELDS:
            target.ClearField(name)
            set_values = {field.name: value for field, value in source_part.ListFields()}
            value = set_values.get(name)
            if hasattr(value, "MergeFrom"):  # Maps and lists cannot be assigned.
                getattr(target, name).MergeFrom(value)
            elif value is not None:
                setattr(target, name, value)
            return
    problem = f"{validation.quote(name)} is not a quota field that can be changed"
    raise InvalidRequest(field_path, problem, "use a field such as limits or grace_ms")


# Steps that take defaults from the state or have no row in WRITE_RPCS.
_CUSTOM_STEPS: Final[Mapping[str, Callable[[Any, State], commands.Command]]] = {
    "renew": lambda request, state: requests.parse_renew(_with_holder_defaults(request, state)),
    "resize": lambda request, state: requests.parse_resize(_with_holder_defaults(request, state)),
    "migrate": lambda request, _: requests.parse_migrate(request),
    "release": lambda request, state: requests.parse_release(_with_holder_defaults(request, state)),
    "cancel": _cancel,
    "register_node": lambda request, _: requests.parse_registration(request),
    "adjust_quota": _adjust_quota,
    "change_quota": _change_quota,
    "measure_node": lambda request, _: requests.parse_measure_node(request),
}
_NODE_LIVENESS_STEPS: Final[Mapping[str, Callable[[str], commands.Command]]] = {
    "lose_node": commands.MarkLost,
    "return_node": commands.MarkReturned,
}
