"""Pin a request to one machine, and explain a rejection that the pin causes."""

from raftalloc.api.machine_identity import HOSTNAME
from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.model.quantities import NODE, format_quantity, kind_scope
from raftalloc.errors import Rejected


def needs_node(request: allocator_pb2.AllocateRequest) -> bool:
    """Return whether a request may need a node. Only the cluster can tell for custom kinds and caches."""
    return bool(possible_node_kinds(request))


def possible_node_kinds(request: allocator_pb2.AllocateRequest) -> set[str]:
    demands = (request.resources, *(each.resources for each in request.terms.alternatives))
    return {kind for demand in demands for kind in demand if kind_scope(kind) == NODE}


def pin(request: allocator_pb2.AllocateRequest, key: str, value: str) -> None:
    for constraints in (request.constraints, *(each.constraints for each in request.terms.roles)):
        constraints.add(key=key, operator=types_pb2.Constraint.OPERATOR_IN, values=[value])


def is_pinned_to_host(request: allocator_pb2.AllocateRequest) -> bool:
    return any(
        each.key == HOSTNAME and each.operator == each.OPERATOR_IN and len(each.values) == 1
        for each in request.constraints
    )


def check_host_size(request: allocator_pb2.AllocateRequest, error: Rejected) -> None:
    """Raise a clearer error if `error` blames the constraints, and the pin is the only one."""
    if error.field != "constraints" or not error.numbers.get("nodes_matching"):
        return
    if [each.key for each in request.constraints] != [HOSTNAME] or request.terms.roles:
        return
    for name, asked in error.numbers.items():
        if (kind := name.removeprefix("asked.")) != name:
            largest = error.numbers[f"largest.{kind}"]
            message = (
                f"this machine is too small: {kind}={format_quantity(kind, asked)} requested, "
                f"but its node has {kind}={format_quantity(kind, largest)}"
            )
            remedy = "request less, or use a larger machine"
            raise Rejected(
                error.code, message, f"resources.{kind}", remedy, error.numbers
            ) from None


def unknown_host(hostname: str) -> Rejected:
    return Rejected(
        "UNKNOWN_NODE",
        f"this machine is not registered: no node has the attribute hostname={hostname}",
        remedy="start `raftalloc agent` here, call start_resource_tracking(), or register its node "
        f"with -a hostname={hostname}",
    )
