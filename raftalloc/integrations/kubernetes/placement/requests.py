"""Complete a request with the terms that depend on the cluster's nodes and pods."""

from typing import TYPE_CHECKING

from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.model.devices import Selection
from raftalloc.integrations.kubernetes.model.pods import priority_class, subpriority
from raftalloc.integrations.kubernetes.model.quantities import is_gpu_slice
from raftalloc.integrations.kubernetes.placement.demand import class_priority

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest
    from raftalloc.api.v1.types_pb2 import Priority
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.demand import Demand


def build_request(view: View, agent: str, demand: Demand) -> AllocateRequest:
    taints = (taint for node in view.nodes.items.values() for taint in node.taints)
    request = demand.to_request(agent, view.cluster, taints)
    priority = find_priority(view, demand.pods)
    # A label only orders the queue. `handover` lets the pods preempt by their PriorityClass.
    request.terms.non_preempting |= priority != class_priority(demand.pods)
    if not demand.ignores_label:
        request.priority = priority
    # The request itself describes the first role, and its terms list the others.
    model_fields = [request.gpu_models, *(role.gpu_models for role in request.terms.roles)]
    for model_field, pods in zip(model_fields, demand.roles, strict=True):
        model_field.extend(_gpu_models(view, pods[0]))
    # Kubernetes has more priorities than raftalloc. This keeps their order within one of raftalloc's.
    request.terms.subpriority = subpriority(max(pod.rank for pod in demand.pods))
    # A rule that raftalloc cannot see, such as pod affinity, might keep the pod off its victims'
    # node. So leave preemption to kube-scheduler (see `handover`).
    request.terms.non_preempting |= any(map(view.occupancy.is_constrained, demand.pods))
    return request


def find_priority(view: View, pods: Iterable[Pod]) -> Priority.ValueType:
    """Return the highest priority among gated pods. A Job's label replaces that of its pods."""
    return max(view.jobs.labelled_priority(pod) or priority_class(pod.rank) for pod in pods)


def _gpu_models(view: View, pod: Pod) -> list[str]:
    """Return the models that its claims name, or that keep whole GPUs and slices (as of MIG) apart.

    The result is [] if any device will do.
    """
    if GPU not in pod.resources or pod.gated is None:
        return []
    slices = sorted(filter(is_gpu_slice, pod.requests))
    if variant := pod.charge.variant:
        named = view.claims.devices.find_models(variant, pod.claim_nodes)
        return sorted(named.union(name for name in slices if name != variant))
    resource = pod.gated.gpu_resource
    nodes = [node for node in view.nodes.items.values() if resource and node.serves(resource)]
    if pod.charge.selections == {Selection.MIG}:
        if sum(pod.requests[name] for name in slices) >= pod.resources[GPU]:
            return slices
        # Some of its requests take any profile.
        return sorted({*slices, *(name for node in nodes for name in node.gpu_slices)})
    if pod.charge.selections - {Selection.WHOLE}:
        return []
    if slices or any(node.gpu_slices for node in nodes):
        return slices + sorted({model for node in nodes for model in node.whole_models})
    return []
