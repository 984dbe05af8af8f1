"""Make allocations follow their pods' nodes and sizes.

`UNPLACED` is a placeholder node: an allocation on it keeps its quota but uses no node's capacity.
"""

from typing import TYPE_CHECKING

from raftalloc.api.v1.allocator_pb2 import RebindRequest, ResizeRequest
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.quantities import GPU

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


async def rebind(
    view: View,
    allocation: Allocation,
    node: str,
    amounts: Mapping[str, int] | None = None,
    *,
    staying_ids: Iterable[int] = (),
) -> None:
    """Move an allocation to a node or `UNPLACED`. `amounts` are charged even beyond its quota.

    `staying_ids` names further allocations that it must not displace.
    """
    pods = () if node == UNPLACED else view.occupancy.on(node)
    running_ids = {pod.allocation_id for pod in pods if _must_stay(view, pod)}
    request = RebindRequest(
        allocation_id=allocation.id,
        fencing_token=allocation.fencing_token,
        agent_id=allocation.agent_id,
        node_id=node,
        resources=amounts,
        running_ids=sorted(running_ids.union(view.allocations.retained, staying_ids)),
    )
    await view.client.allocator.rebind(request)


async def resize(view: View, allocation: Allocation, amounts: Mapping[str, int]) -> None:
    """Replace an allocation's amounts, within its quota and its node's free capacity."""
    request = ResizeRequest(
        allocation_id=allocation.id,
        fencing_token=allocation.fencing_token,
        agent_id=allocation.agent_id,
        resources=amounts,
    )
    await view.client.allocator.resize(request)


def _must_stay(view: View, pod: Pod) -> bool:
    """Return whether a bound pod has an allocation that must not be displaced.

    One with more GPUs than its pod's claims gives way, as to the next payer of a shared claim. It then
    follows its pod back at the right size.
    """
    allocation = view.allocations.get(pod.allocation_id)
    if pod.claims and allocation:
        return not has_surplus_gpus(pod, allocation)
    return bool(pod.allocation_id)


def has_surplus_gpus(pod: Pod, allocation: Allocation) -> bool:
    return allocation.resources.get(GPU, 0) > pod.resources.get(GPU, 0)


async def vacate(view: View, node: str) -> None:
    """Unplace the allocations on a node whose pods are elsewhere, since its removal would end them."""
    running = {pod.allocation_id for pod in view.occupancy.on(node)}
    for allocation in view.allocations.on(node):
        has_pod = allocation.id in view.occupancy.pods_by_allocation
        is_migrating = bool(allocation.replacement_id)
        if has_pod and allocation.id not in running and not is_migrating:
            await rebind(view, allocation, UNPLACED)
