"""Convert what-if steps to commands, with the same validation as the real RPCs.

An omitted agent id or fencing token is filled in from the simulated state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, types_pb2
from raftalloc.core.decide import quotas
from raftalloc.core.model import commands
from raftalloc.core.query import views
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import quotas as convert_quotas
from raftalloc.server.convert import requests
from raftalloc.server.convert.quotas import adjustments, apply_quotas, check_targets
from raftalloc.server.convert.write_rpcs import WRITE_RPCS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sized

    from raftalloc.api.v1 import simulation_pb2
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.placement import Preference

Held = TypeVar(
    "Held",
    allocator_pb2.RenewRequest,
    allocator_pb2.ResizeRequest,
    allocator_pb2.ReleaseRequest,
)

STEPS_MAX: Final = 1_000
NOBODY: Final = "nobody"
ADVANCE: Final = "advance_ms"
_NO_ATTEMPT: Final = types_pb2.Idempotency()


def check_count(steps: Sized) -> None:
    if not steps:
        raise InvalidRequest("steps", "is empty", f"send 1 to {STEPS_MAX} steps")
    validation.at_most("steps", steps, STEPS_MAX)


def name_of(step: simulation_pb2.WhatIfStep) -> str:
    """Return the name of the step's `what` field. Raises InvalidRequest if it is unset."""
    requests.no_surplus(step)
    name = step.WhichOneof("what")
    if name is None:
        raise InvalidRequest("what", "is required", "set one operation per step")
    return str(name)


class Steps:
    """Converts steps on behalf of one principal."""

    def __init__(self, *, default_policy: Preference, principal: str) -> None:
        self._default_policy = default_policy
        self._principal = principal

    def asked(self, step: simulation_pb2.WhatIfStep, state: State) -> commands.Asked:
        """Convert any step other than `advance_ms`. Raises InvalidRequest."""
        name = name_of(step)
        given = getattr(step, name)
        if name == "allocate":
            return commands.Asked(
                requests.allocate(given, self._default_policy),
                requests.origin(self._principal, given.idempotency),
            )
        if isinstance(given, str):
            command = _HEARD[name](validation.required_name("node_id", given))
            return commands.Asked(command, commands.Origin(self._principal))
        if name in _CUSTOM_STEPS:
            command = _CUSTOM_STEPS[name](given, state)
        else:
            command = WRITE_RPCS[type(given)].to_command(given)
        attempt = getattr(given, "idempotency", _NO_ATTEMPT)
        return commands.Asked(command, requests.origin(self._principal, attempt))


def _held(given: Held, state: State) -> Held:
    """Fill in an omitted agent id and fencing token.

    If the allocation is not live, placeholders pass validation so that the core rejects it.
    """
    found = views.allocation(state, given.allocation_id)
    full = type(given)()
    full.CopyFrom(given)
    full.agent_id = given.agent_id or (found.agent_id if found else NOBODY)
    full.fencing_token = given.fencing_token or (found.token if found else 1)
    return full


def _cancel(given: allocator_pb2.CancelRequest, state: State) -> commands.Command:
    waiting = views.waiting(state, given.request_id)
    full = allocator_pb2.CancelRequest()
    full.CopyFrom(given)
    full.agent_id = given.agent_id or (waiting.agent_id if waiting else NOBODY)
    return requests.cancel(full)


def _adjust_quota(given: simulation_pb2.AdjustQuotaStep, state: State) -> commands.Command:
    requests.no_surplus(given)
    name = validation.required_name("agent_type", given.agent_type)
    (rule,) = adjustments("adjustment", [given.adjustment])
    node = quotas.as_it_is(state, name)
    if node is None:
        problem = f"quota {validation.shown(name)} not found"
        raise InvalidRequest("agent_type", problem, "create it in an earlier step")
    node = quotas.ruled(node, rule)
    check_targets("adjustment", node.limits, node.allowance)
    return commands.ApplyQuotas((node,))


def _change_quota(given: simulation_pb2.ChangeQuotaStep, state: State) -> commands.Command:
    requests.no_surplus(given)
    name = validation.required_name("node.name", given.node.name)
    known = quotas.as_it_is(state, name)
    node = quotas_pb2.QuotaNode(name=name) if known is None else convert_quotas.node(known)
    for at, field in enumerate(given.given):
        _replace(f"given[{at}]", field, node, given.node)
    return apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[node]))


def _replace(at: str, name: str, node: quotas_pb2.QuotaNode, by: quotas_pb2.QuotaNode) -> None:
    """Copy one field of a quota or its `allowance`, clearing it if unset in `source`."""
    parts: list[tuple[Any, Any]] = [(node, by), (node.allowance, by.allowance)]
    for old, new in parts:
        if name in new.DESCRIPTOR.fields_by_name and name not in _NOT_CHANGED:
            old.ClearField(name)
            value = {field.name: value for field, value in new.ListFields()}.get(name)
            if hasattr(value, "MergeFrom"):
                getattr(old, name).MergeFrom(value)
            elif value is not None:
                setattr(old, name, value)
            return
    problem = f"{validation.shown(name)} is not a quota field that can be changed"
    raise InvalidRequest(at, problem, "use a field such as limits or grace_ms")


_NOT_CHANGED: Final = ("name", "allowance", "version")
# Steps that take defaults from the state or have no row in WRITE_RPCS.
_CUSTOM_STEPS: Final[Mapping[str, Callable[[Any, State], commands.Command]]] = {
    "renew": lambda given, state: requests.renew(_held(given, state)),
    "resize": lambda given, state: requests.resize(_held(given, state)),
    "migrate": lambda given, _: requests.migrate(given),
    "release": lambda given, state: requests.release(_held(given, state)),
    "cancel": _cancel,
    "register_node": lambda given, _: requests.register_node(given),
    "adjust_quota": _adjust_quota,
    "change_quota": _change_quota,
    "measure_node": lambda given, _: requests.measure_node(given),
}
_HEARD: Final[Mapping[str, Callable[[str], commands.Command]]] = {
    "lose_node": commands.MarkLost,
    "return_node": commands.MarkReturned,
}
