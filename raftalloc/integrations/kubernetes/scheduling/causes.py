"""Word the reasons why a pod does not start, for its events.

The cause comes first, in the terms of Kubernetes: a full quota reads like a ResourceQuota error, and
a lack of nodes like a FailedScheduling event. No text names a workload of another namespace.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.quotas_pb2 import GetQuotaUsageRequest
from raftalloc.core.model import rejections
from raftalloc.core.model.quantities import base_kind, format_quantity
from raftalloc.integrations.kubernetes.model.devices import GPU_DRIVERS, read_variant
from raftalloc.integrations.kubernetes.model.naming import parse_agent
from raftalloc.integrations.kubernetes.model.quantities import MIB, format_resource, resource_kind
from raftalloc.integrations.kubernetes.placement.demand import requirements

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftalloc.api.v1.allocator_pb2 import Blocker, ExplainResponse
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.node_filter import Requirement
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod

_CAUSES_MAX: Final = 4
_VALUES_MAX: Final = 5
_EXCLUSIONS: Final = {
    "constraint": "didn't match the node selector or affinity",
    "taint": "had an untolerated taint",
    "state": "were cordoned or not ready",
    "dedicated": "were dedicated to other quotas",
}
"""The node filters that exclude nodes whatever their free capacity, by raftalloc's name."""
_EXCLUSION_CODES: Final = ("CONSTRAINTS", "TAINT", "NODE_STATE", rejections.POOL_DEDICATED)


async def describe_wait(view: View, pod: Pod, explanation: ExplainResponse) -> str:
    """Return the causes of a pending request, followed by the nodes that it cannot use at all."""
    causes = [blocker for blocker in explanation.blockers if blocker.code not in _EXCLUSION_CODES]
    texts = [await _describe(view, pod, blocker) for blocker in causes[:_CAUSES_MAX]]
    if len(causes) < len(explanation.blockers):
        counts = explanation.filtered
        excluded = [f"{counts[name]} {text}" for name, text in _EXCLUSIONS.items() if counts[name]]
        texts.append(f"of {explanation.nodes_count} nodes, {', '.join(excluded)}")
    return "; ".join(texts) or "earlier requests go first"


async def _describe(view: View, pod: Pod, blocker: Blocker) -> str:
    kind = blocker.kind
    requested = _format_amount(pod, kind, blocker.asked) if kind else ""
    if blocker.code == rejections.NO_CAPACITY and kind:
        available = _format_amount(pod, kind, blocker.available)
        return f"Insufficient {_resource_name(pod, kind)}: requested: {requested}, available: {available}"
    if blocker.code != rejections.QUOTA_EXCEEDED:
        return blocker.message
    if blocker.rule == "limit":
        request = GetQuotaUsageRequest(agent_type=blocker.subject)
        quota = (await view.client.quotas.get_quota_usage(request)).quota
        for usage in quota.kinds:
            if usage.kind == kind:
                limit = usage.limit_now if usage.HasField("limit_now") else usage.limit
                return (
                    f"exceeded quota: {blocker.subject}, requested: {requested}, "
                    f"used: {_format_amount(pod, kind, usage.used)}, "
                    f"limited: {_format_amount(pod, kind, limit)}"
                )
    return f"exceeded quota: {blocker.message}"


def _resource_name(pod: Pod, kind: str) -> str:
    """Return the name by which the pod requests a kind, or the kind if it has no such name."""
    return next((name for name in pod.requests if resource_kind(name) == kind), kind)


def _format_amount(pod: Pod, kind: str, amount: int) -> str:
    name = _resource_name(pod, kind)
    if base_kind(kind) in ("memory", "disk"):
        return f"{name}={format_resource('memory', amount * MIB * 1000)}"
    return f"{name}={format_quantity(kind, amount)}"


def find_unmatched_selector(pods: Sequence[Pod], nodes: Collection[Node]) -> str:
    """Describe the pods' first node requirement that no node meets with the earlier ones, or return ""."""
    for selector in dict.fromkeys(requirements(pod).selector for pod in pods):
        matching = list(nodes)
        for requirement in selector.required if nodes else ():
            candidates = matching
            matching = [node for node in candidates if requirement.matches(node.labels)]
            if not matching:
                return _describe_requirement(requirement, candidates)
        if matching and not any(selector.matches(node.labels) for node in matching):
            return "no node matches any term of the required node affinity"
    return ""


def find_unadvertised_resource(pods: Sequence[Pod], nodes: Collection[Node]) -> str:
    """Describe the pods' first extended resource that none of their nodes has, or return ""."""
    needs = dict.fromkeys(
        (name, requirements(pod).selector)
        for pod in pods
        for name in pod.requests
        if name in GPU_DRIVERS or ("/" in name and name not in pod.charge.requests)
    )
    for name, selector in needs if nodes else ():
        advertisers = [node for node in nodes if _advertises(node, name)]
        if not any(selector.matches(node.labels) for node in advertisers):
            scope = " among those that the pod selects" if advertisers else ""
            if name in GPU_DRIVERS:
                return f"no node has a ResourceSlice with GPUs of {name}{scope}; check that driver"
            return (
                f"no node advertises {name}{scope}; a device plugin is needed, "
                "or a resource claim if the nodes use dynamic resource allocation (DRA)"
            )
    return ""


def find_unpublished_gpu(pods: Sequence[Pod], nodes: Collection[Node]) -> str:
    """Describe the first product or MIG profile that the pods' claims name and their nodes lack, or return ""."""
    for variant, usable in dict.fromkeys((pod.charge.variant, pod.claim_nodes) for pod in pods):
        selected = [node for node in nodes if variant and usable.matches(node.labels, node.taints)]
        published = {card.variant for node in selected for card in node.cards} - {""}
        if variant and variant not in published:
            name, value = read_variant(variant)
            others = sorted(text for key, text in map(read_variant, published) if key == name)
            found = f"; its values are {', '.join(others[:_VALUES_MAX])}" if others else ""
            return f"no node that the pod may use has a GPU with {name} == '{value}'{found}"
    return ""


def _advertises(node: Node, name: str) -> bool:
    return node.serves(name) or bool((node.advertised or node).offers.get(name))


def _describe_requirement(requirement: Requirement, candidates: Collection[Node]) -> str:
    key, operator, values = requirement
    wanted = f"{key} {operator} {','.join(values)}".rstrip()
    if operator == "In" and len(values) == 1:
        wanted = f"{key}={values[0]}"
    present = sorted({node.labels[key] for node in candidates if key in node.labels})
    found = f"no candidate has the label {key}"
    if present:
        found = f"its values are {', '.join(present[:_VALUES_MAX])}"
    return f"no node matches the node selector {wanted}; {found}"


def describe_unbound(pod: Pod, seconds: float) -> str:
    cause = pod.unschedulable or f"the scheduler {pod.scheduler} has not tried"
    return f"The pod was not bound within {seconds:g}s: {cause}"


def describe_preemptor(view: View, victim: Pod, allocation: Allocation) -> str:
    """Say for what a pod is preempted. Only a workload of its own namespace is named."""
    if allocation.preemptor_id <= 0:
        return "to enforce a quota or budget, a drain or the end of a reservation"
    preemptor = view.allocations.get(allocation.preemptor_id)
    subject = parse_agent(preemptor.agent_id) if preemptor else None
    if not (preemptor and subject) or subject.namespace != victim.namespace:
        return f"for work outside this namespace (request {allocation.preemptor_id})"
    jobs = view.jobs.of(preemptor.agent_id)
    if len(jobs) == 1:
        return f"for Job {jobs[0].pod.name}"
    return f"for {'pod group' if subject.is_group else 'pod'} {subject.name}"
