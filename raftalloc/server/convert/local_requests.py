"""Pin a request to its caller's machine, as `AllocateRequest.local` asks.

The leader adds an ordinary constraint on the host name before it proposes the command, so the log
and the rules know nothing of this. Call `place` on each converted request. The choice depends on the
fleet, so a retry may convert to another command than its first attempt; see `other_placement`.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.machine_identity import HOSTNAME
from raftalloc.client.handles.pinning import unknown_host
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.quantities import GPU, NODE
from raftalloc.core.model.rejections import UNKNOWN_KIND, UNSATISFIABLE
from raftalloc.core.placement.providers import all_demands
from raftalloc.server import validation
from raftalloc.server.convert.requests import add_constraint
from raftalloc.server.status import error_details

if TYPE_CHECKING:
    from raftalloc.api.v1.allocator_pb2 import AllocateRequest, AllocateResponse
    from raftalloc.core.model.commands import Allocate
    from raftalloc.core.model.quantities import Vector
    from raftalloc.core.state.root import State

_PLACEMENT_TERMS: Final = (
    "pool",
    "scorers",
    "spread",
    "affinity",
    "gang_layout",
    "roles",
    "unplaced",
)


def place(state: State, request: AllocateRequest, command: Allocate) -> Allocate:
    """Return the command of `request`, pinned if it belongs on its machine. Raises InvalidRequest."""
    if not request.HasField("local"):
        return command
    hostname = validation.required_name("local.hostname", request.local.hostname)
    if request.local.required:
        is_local = _needs_node(state, command)
    else:
        rows = state.fleet.host_rows(hostname)
        is_local = (
            bool(rows)
            and _is_left_open(request)
            and any(_can_serve(state, row, command) for row in rows)
        )
    return _pin(command, hostname) if is_local else command


def other_placement(request: AllocateRequest, placed: Allocate) -> Allocate | None:
    """Return what `place` gives for the same request in another fleet, or None if nothing else."""
    if not request.HasField("local") or request.local.required or not _is_left_open(request):
        return None
    if placed.constraints:
        return replace(placed, constraints=())
    return _pin(placed, request.local.hostname)


def describe(
    state: State, request: AllocateRequest, placed: Allocate, response: AllocateResponse
) -> None:
    """Tell a caller who must wait or is rejected about the pin, which may be the cause."""
    is_pinned = len(placed.constraints) > len(request.constraints)
    if not (is_pinned and is_blocked(response)):
        return
    response.pinned_to_host = True
    hostname = request.local.hostname
    is_missing = response.rejected.code in (UNSATISFIABLE, UNKNOWN_KIND)
    if request.local.required and is_missing and not state.fleet.host_rows(hostname):
        details = error_details(unknown_host(hostname))
        assert details is not None, "a rejection always has details"
        response.rejected.CopyFrom(details)


def is_blocked(response: AllocateResponse) -> bool:
    """Return whether a request was rejected, or has members in the queue."""
    outcome = response.WhichOneof("outcome")
    return outcome in ("rejected", "queued") or response.granted.HasField("queued")


def _is_left_open(request: AllocateRequest) -> bool:
    """Return whether a request leaves its node to the default.

    This reads the request, because the command also has the cluster's default policy.
    """
    has_placement = (
        request.count > 1
        or request.constraints
        or request.policy
        or request.reservation
        or request.reservation_id
        or (
            request.HasField("terms")
            and any(getattr(request.terms, name) for name in _PLACEMENT_TERMS)
        )
    )
    # A retry on another machine must be the same request. Only a wrong card is worse than its refusal.
    is_portable = request.idempotency.key and not (
        GPU in request.resources or request.gpu_memory_mib
    )
    return not (has_placement or is_portable)


def _needs_node(state: State, command: Allocate) -> bool:
    return any(_node_kinds(state, each) for each in all_demands(command.demand, command.terms))


def _can_serve(state: State, row: int, command: Allocate) -> bool:
    """Return whether a node has the requested kinds, and a GPU model of some alternative.

    Amounts do not count: a machine that is too small must not send its program's grant elsewhere.
    """
    if not (_node_kinds(state, command.demand) and _has_kinds(state, row, command.demand)):
        return False
    return _has_model(state, row, command.gpu_models) or any(
        _has_kinds(state, row, each.demand) and _has_model(state, row, each.gpu_models)
        for each in command.terms.alternatives
    )


def _has_kinds(state: State, row: int, demand: Vector) -> bool:
    capacity = state.fleet.matrix.capacity
    columns = map(state.kinds.column, _node_kinds(state, demand))
    return all(column >= 0 and capacity.item(row, column) > 0 for column in columns)


def _has_model(state: State, row: int, models: tuple[str, ...]) -> bool:
    if not models:
        return True
    node = state.fleet.registered[row]
    assert node is not None, "a host's row is in use"
    return any(state.fleet.is_model_among(each, models) for each in dict.fromkeys(node.devices))


def _node_kinds(state: State, demand: Vector) -> list[str]:
    return [kind for kind, _ in demand if state.kinds.scope(kind) == NODE]


def _pin(command: Allocate, hostname: str) -> Allocate:
    pin = Constraint(HOSTNAME, IN, (hostname,))
    terms = command.terms
    if terms.roles:
        roles = tuple(
            replace(role, constraints=add_constraint(role.constraints, pin)) for role in terms.roles
        )
        terms = replace(terms, roles=roles)
    return replace(command, constraints=add_constraint(command.constraints, pin), terms=terms)
