"""Charge claimed GPUs to a second allocation, if a pod's own cannot be enlarged.

A draw from a reservation cannot grow beyond a quota, and no allocation can grow into a reservation. A new
allocation can do either. Its agent ID ends in `-gpus`, and it has the pod's priority. Its preemption or
migration evicts the pod. If it ends in another way, it is replaced.

If the node's GPUs are granted to another client, or are reserved and cannot be drawn, the second allocation is
charged to the quota alone, and has no node until that grant or reservation ends. Meanwhile the node shows the
claim's GPUs as unused, and a pod that is granted them waits in kube-scheduler. If the quota allows no further
allocation, the GPUs are not charged at all.
"""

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
    """Return a pod's second allocation, and request one if it has none. A new one may lack its node and size.

    Raises:
        Rejected: The request was refused.
    """
    for existing in await view.allocations.read(pod.second_allocation_agent):
        if not existing.replaces_id:
            return existing
    with suppress(Rejected):
        return await _allocate(view, _build_ordinary_request(view, pod, gpus, node))
    if may_exceed_quota:
        return await _allocate(view, build_smallest_request(view, pod, pod.second_allocation_agent))
    # The reservation that had the GPUs may be on another node.
    return await _allocate(view, _build_ordinary_request(view, pod, gpus))


async def move_and_resize(
    view: View,
    second: Allocation,
    node: str,
    gpus: int,
    *,
    staying_ids: set[int],
    may_exceed_quota: bool,
) -> None:
    """Charge a second allocation for some GPUs of a node, without displacing the allocations in `staying_ids`.

    Raises:
        Rejected: That was refused. With `may_exceed_quota`, the quota is charged anyway, now or at the next try.
    """
    amounts = {POD_SLOTS: 1, GPU: gpus}
    growth = gpus - second.resources.get(GPU, 0)
    try:
        if growth and may_exceed_quota and not second.reservation_id:
            await rebind(view, second, node, amounts, staying_ids=staying_ids)
            return
        if second.node_id != node:
            await rebind(view, second, node, staying_ids=staying_ids)
        if growth:
            await resize(view, second, amounts)
    except Rejected:
        if growth > 0 and may_exceed_quota:
            await _charge_quota_alone(view, second, amounts)
        raise


async def _charge_quota_alone(view: View, second: Allocation, amounts: dict[str, int]) -> None:
    """Charge a second allocation to its quota without a node."""
    if second.reservation_id:
        # A draw cannot be forced to grow. Once it has ended, `recovery` has it replaced.
        await view.allocations.end(second)
    else:
        await rebind(view, second, UNPLACED, amounts)


def _build_ordinary_request(view: View, pod: Pod, gpus: int, node: str = "") -> AllocateRequest:
    """Return a request that needs free GPUs and quota, and so can draw from a reservation."""
    request = build_smallest_request(view, pod, pod.second_allocation_agent)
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
