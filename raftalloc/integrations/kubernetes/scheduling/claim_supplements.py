"""Charge claimed GPUs to a second allocation, if a pod's own cannot be enlarged.

A draw from a reservation cannot grow beyond a quota, and no allocation can grow into a reservation. The
pod's *supplement* can do either. If the node's GPUs are reserved or granted to others, it can also be charged
to the quota alone. It has the pod's priority, and its preemption or migration evicts the pod.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftalloc.api.v1.types_pb2 import Constraint
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Rejected
from raftalloc.integrations.kubernetes.model.naming import NAME_ATTRIBUTE
from raftalloc.integrations.kubernetes.model.quantities import POD_SLOTS
from raftalloc.integrations.kubernetes.placement.node_assignments import rebind, resize
from raftalloc.integrations.kubernetes.scheduling.recharge import build_smallest_request

if TYPE_CHECKING:
    from raftalloc.api.v1.allocator_pb2 import AllocateRequest
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


async def get_or_request(
    view: View, pod: Pod, node: str, gpus: int, *, may_exceed_quota: bool
) -> Allocation:
    """Return a pod's supplement, and request one if it has none. A new one may lack its node and size.

    Raises:
        Rejected: The request was refused.
    """
    for existing in await view.allocations.read(pod.supplement_agent):
        if not existing.replaces_id:
            return existing
    with suppress(Rejected):
        return await _allocate(view, _build_ordinary_request(view, pod, gpus, node))
    if may_exceed_quota:
        return await _allocate(view, build_smallest_request(view, pod, pod.supplement_agent))
    # The reservation that had the GPUs may be on another node.
    return await _allocate(view, _build_ordinary_request(view, pod, gpus))


async def move_and_resize(
    view: View,
    supplement: Allocation,
    node: str,
    gpus: int,
    *,
    holder_ids: set[int],
    may_exceed_quota: bool,
) -> None:
    """Charge a supplement for some GPUs of a node, beside those of its pod's other holders.

    Raises:
        Rejected: That was refused. With `may_exceed_quota`, the quota is charged anyway, now or at the next try.
    """
    amounts = {POD_SLOTS: 1, GPU: gpus}
    growth = gpus - supplement.resources.get(GPU, 0)
    try:
        if growth and may_exceed_quota and not supplement.reservation_id:
            await rebind(view, supplement, node, amounts, staying_ids=holder_ids)
            return
        if supplement.node_id != node:
            await rebind(view, supplement, node, staying_ids=holder_ids)
        if growth:
            await resize(view, supplement, amounts)
    except Rejected:
        if growth > 0 and may_exceed_quota:
            await _charge_quota_alone(view, supplement, amounts)
        raise


async def _charge_quota_alone(view: View, supplement: Allocation, amounts: dict[str, int]) -> None:
    """Charge a supplement to its quota without a node."""
    if supplement.reservation_id:
        # A draw cannot be forced to grow. Its end opens a gap, in which it is replaced.
        await view.allocations.end(supplement)
    else:
        await rebind(view, supplement, UNPLACED, amounts)


def _build_ordinary_request(view: View, pod: Pod, gpus: int, node: str = "") -> AllocateRequest:
    """Return a request that needs free GPUs and quota, and so can draw from a reservation."""
    request = build_smallest_request(view, pod, pod.supplement_agent)
    request.resources[GPU] = gpus
    request.duration_ms = 0  # The pod's may outlast the reservation.
    request.terms.unplaced = False
    request.terms.tolerations.add()  # This matches any taint.
    if node:
        request.constraints.add(key=NAME_ATTRIBUTE, operator=Constraint.OPERATOR_IN, values=[node])
    return request


async def _allocate(view: View, request: AllocateRequest) -> Allocation:
    response = await view.client.allocator.allocate(request)
    if response.HasField("rejected"):
        raise Rejected(response.rejected.code, response.rejected.message)
    (grant,) = response.granted.allocations
    view.allocations.add(grant, response.index)
    return grant
