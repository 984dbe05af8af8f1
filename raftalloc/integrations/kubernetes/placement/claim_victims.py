"""Find the pods that must leave before a victim's claimed GPUs are free.

Evicting the owner of such an allocation frees no GPU while another pod uses the claim.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.api.v1.allocator_pb2 import ExplainRequest
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.model.pods import priority_class

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


def find_pod_to_evict(view: View, holder: Allocation) -> Pod | None:
    """Return the pod that must leave with a preempted or migrating holder, which no pod owns.

    A former payer's allocation may have a lower priority than the pod that now depends on it. If the result
    is None, it is released instead, and the pod gets a second allocation with its own priority.
    """
    pod = view.allocations.retained.get(holder.id)
    is_owned = holder.id in view.occupancy.pods_by_allocation
    if pod is None or is_owned or holder.state == Allocation.STATE_LIVE:
        return None
    preemptor = view.allocations.get(holder.preemptor_id)
    is_outranked = preemptor is not None and is_outranked_by(view, pod, preemptor)
    return pod if is_outranked or holder.agent_id == pod.second_allocation_agent else None


def is_outranked_by(view: View, pod: Pod, preemptor: Allocation) -> bool:
    if priority_class(pod.rank) != preemptor.priority:
        return priority_class(pod.rank) < preemptor.priority
    # Kubernetes has more priorities than raftalloc, and only the preemptor's pods show which it has.
    agent = preemptor.agent_id
    templates = (job.pod for job in view.jobs.of(agent))
    members = (each for each in view.pods.items.values() if agent in (each.agent, each.group))
    return any(each.rank > pod.rank for each in (*templates, *members))


async def lacks_gpus(view: View, preemptor_id: int) -> bool:
    """Return whether a preemptor waits for GPUs. If that is unknown, assume so."""
    if preemptor_id <= 0:
        return True
    request = ExplainRequest(request_id=preemptor_id, without_estimate=True)
    try:
        explanation = await view.client.allocator.explain(request)
    except Forbidden, InvalidRequest, Rejected:
        return True
    kinds = {blocker.kind.partition(":")[0] for blocker in explanation.blockers} - {""}
    return GPU in kinds or not kinds


def find_sharers(
    view: View, pods: Iterable[Pod], victims: Mapping[int, Allocation]
) -> list[tuple[Pod, Pod]]:
    """Pair each victim's pod with the other bound pods that use its GPUs.

    Like each of `pods`, a sharer is given the victim's ID as its allocation.
    """
    return [
        (pod, replace(sharer, allocation_id=pod.allocation_id))
        for pod in pods
        if pod.claims and GPU in victims[pod.allocation_id].resources
        for reference in pod.claims
        for sharer in view.claims.users(reference.claim)
        if sharer.node and sharer.uid != pod.uid
        if view.claims.has_gpus(sharer, reference)
    ]
