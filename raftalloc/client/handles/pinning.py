"""Pin a request to one machine, and explain a rejection that the pin causes."""

from __future__ import annotations

from typing import Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.model.quantities import NODE, format_quantity, kind_scope
from raftalloc.errors import Rejected

HOSTNAME_KEY: Final = "hostname"


def needs_node(request: allocator_pb2.AllocateRequest) -> bool:
    demands = (request.resources, *(each.resources for each in request.terms.alternatives))
    return any(kind_scope(kind) == NODE for demand in demands for kind in demand)


def pin(request: allocator_pb2.AllocateRequest, key: str, value: str) -> None:
    for constraints in (request.constraints, *(each.constraints for each in request.terms.roles)):
        constraints.add(key=key, operator=types_pb2.Constraint.OPERATOR_IN, values=[value])


def check_host_size(request: allocator_pb2.AllocateRequest, error: Rejected) -> None:
    """Raise a clearer error if `error` blames the constraints, and the pin is the only one."""
    if error.field != "constraints" or not error.numbers.get("nodes_matching"):
        return
    if [each.key for each in request.constraints] != [HOSTNAME_KEY] or request.terms.roles:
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
