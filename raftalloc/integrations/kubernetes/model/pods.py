"""The fields of a pod that the controller keeps.

A *managed* pod passes through three stages:

    gated     `gated` is set            It has the scheduling gate, and waits for a grant.
    ungated   `allocation_id` is set    The gate is gone, and it waits for kube-scheduler.
    bound     `node` is set too         It has a node.

Unmanaged pods are kept as well, because they use the capacity of nodes. A *group* is a set of pods that
are granted together. Annotations request the resources of providers, such as an API quota.
"""

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import types_pb2
from raftalloc.core.model.quantities import BASE_KINDS, KINDS_PER_REQUEST_MAX, PROVIDER, kind_scope
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.kubernetes.model import membership, naming, placement_rules
from raftalloc.integrations.kubernetes.model.charges import NO_CHARGE, Charge
from raftalloc.integrations.kubernetes.model.claims import ClaimReference, project_references
from raftalloc.integrations.kubernetes.model.devices import GPU_DRIVERS
from raftalloc.integrations.kubernetes.model.node_filter import (
    NodeFilter,
    NodeSelector,
    parse_selector,
    parse_tolerations,
)
from raftalloc.integrations.kubernetes.model.pod_requests import actual_requests, effective_requests
from raftalloc.integrations.kubernetes.model.quantities import (
    GPU_RESOURCES,
    POD_SLOTS,
    rounding_bytes,
    to_amounts,
)
from raftalloc.values.keywords import suggest
from raftalloc.values.kinds import find_kind
from raftalloc.values.quantities import parse_amount
from raftalloc.values.text import quote
from raftalloc.values.times import to_duration_ms

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.model.node_filter import Toleration

GROUP_SIZE_MAX: Final = 10_000
_PRIORITY_FLOORS: Final = (
    (1_000_000, types_pb2.PRIORITY_CRITICAL),
    (1_000, types_pb2.PRIORITY_HIGH),
    (0, types_pb2.PRIORITY_MEDIUM),
)
"""The lowest Kubernetes priority value of each raftalloc priority. Negative values are low."""
_PROVIDER_KINDS: Final = [kind for kind in BASE_KINDS if kind_scope(kind) == PROVIDER]
_CUSTOM_PREFIX: Final = "custom."
_OTHER_ANNOTATIONS: Final = (
    naming.GROUP_SIZE_ANNOTATION,
    naming.ALLOCATION_ANNOTATION,
    naming.TOKEN_ANNOTATION,
    naming.DURATION_ANNOTATION,
    naming.UNTRACKED_ANNOTATION,
)
"""The pod annotations in raftalloc's domain that do not request a resource."""
_WHOLE_NUMBER: Final = re.compile(r"[0-9]{1,18}")
_ANY_NODE: Final = NodeFilter(NodeSelector(), ())
_CLOCK_SKEW_SECONDS: Final = 5
_IMAGE_ERRORS: Final = ("ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")


@dataclass(frozen=True, slots=True)
class Gated:
    """The requirements of a pod that has the controller's gate.

    Attributes:
        is_last_gate: Whether no other gate would hold the pod after a grant.
        affinity_terms: The terms of the required node affinity, as written.
        gpu_resource: The GPU resource that the pod requests, or else the driver that it claims from, or "".
        gpu_variant: The `Charge.variant` of its claims.
        preferred_terms: The terms of the preferred node affinity, as written.
        has_constraints: Whether it has hard rules that raftalloc does not model, besides `volume_claims`.
        has_pod_rules: Whether some of those depend on the other pods of a node.
        has_preferences: Whether it ranks nodes by soft rules.
        volume_claims: The names of its PersistentVolumeClaims.
        peers: The pods that its required affinity needs nearby.
    """

    is_last_gate: bool
    selector: NodeSelector
    affinity_terms: list[Object]
    tolerations: tuple[Toleration, ...]
    gpu_resource: str
    may_preempt: bool
    preferred_terms: list[Object]
    has_constraints: bool
    has_pod_rules: bool
    has_preferences: bool
    volume_claims: tuple[str, ...]
    peers: tuple[placement_rules.PodSelector, ...]
    gpu_variant: str = ""


@dataclass(frozen=True, slots=True)
class Deletion:
    """A pod's termination.

    Attributes:
        grace_ends_at: The Unix time at which its grace period ends.
        is_preemption: Whether kube-scheduler deleted it for another pod.
    """

    grace_ends_at: float
    grace_seconds: int
    is_preemption: bool

    @property
    def requested_at(self) -> float:
        return self.grace_ends_at - self.grace_seconds

    @property
    def charged_until(self) -> float:
        """A ResourceQuota charges for one more grace period (`QuotaV1Pod` in Kubernetes)."""
        return self.grace_ends_at + max(self.grace_seconds, _CLOCK_SKEW_SECONDS)


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod that uses a node or waits for one.

    Attributes:
        agent: The agent ID of the pod's own request.
        group: The agent ID of its group, or "".
        version: The resourceVersion, or "" once the pod is bound and its version is irrelevant.
        owner: The UID of the controlling object, such as a Job, or "".
        index: Its completion index in an Indexed Job, or "".
        resources: The effective requests and annotated amounts, by kind.
        actual: The amounts by kind that the kubelet reports for a managed pod, or None.
        rounding: The bytes by which its memory and its disk were rounded up.
        problem: The error in an annotation, or "".
        gated: Its requirements while it has the controller's gate, and otherwise None.
        allocation_id: The allocation that the pod was ungated for, or 0.
        scheduler: The name of its scheduler.
        unschedulable: The scheduler's reason for giving the ungated pod no node, or "".
        requests: The effective requests without rounding, in thousandths by Kubernetes resource.
        priority: The value of its PriorityClass, by which kube-scheduler preempts. See also `rank`.
        has_chart_class: Whether it names the PriorityClass of raftalloc's own pods.
        nominated: The node on which kube-scheduler is preempting for it, or "".
        repels: The pods that its required anti-affinity keeps away.
        deletion: The times of its termination, or None if it is not being deleted.
        lacks_gate: Whether it is unmanaged, although its labels or annotations ask for raftalloc.
        duration_ms: The duration that its annotation requests, or 0.
        is_untracked: Whether its Job would not count its end, because it lacks the Job's finalizer.
        has_been_ready: Whether it is a group member that is ready, or was before.
        lacks_image: Whether it is a group member whose node has failed to get one of its images.
        claims: Its resource claims.
        claim_nodes: The nodes on which those may be allocated.
        charge: Their part of `resources` and `requests`, which `caches.claims` adds.
    """

    namespace: str
    name: str
    uid: str
    agent: str
    group: str
    group_size: int
    created: str
    version: str
    owner: str
    index: str
    node: str
    resources: Mapping[str, int]
    actual: Mapping[str, int] | None
    rounding: tuple[int, ...]
    problem: str
    gated: Gated | None
    allocation_id: int
    scheduler: str
    unschedulable: str
    has_succeeded: bool
    requests: Mapping[str, int]
    priority: int
    has_chart_class: bool
    nominated: str
    repels: tuple[placement_rules.PodSelector, ...]
    labels: Mapping[str, str]
    deletion: Deletion | None
    lacks_gate: bool
    duration_ms: int
    is_untracked: bool
    has_been_ready: bool
    lacks_image: bool
    claims: tuple[ClaimReference, ...]
    claim_nodes: NodeFilter
    charge: Charge

    @property
    def key(self) -> str:
        """The pod's key in the cache."""
        return f"{self.namespace}/{self.name}"

    @property
    def second_allocation_agent(self) -> str:
        return naming.second_allocation_agent(self.namespace, self.name, self.uid)

    @property
    def rank(self) -> int:
        """Its priority value in raftalloc. Any pod can name the chart's class, so that counts as 0."""
        return 0 if self.has_chart_class else self.priority

    @property
    def is_deleting(self) -> bool:
        return self.deletion is not None

    def is_abandoned(self, now: float) -> bool:
        """Return whether it has been terminating for so long that Kubernetes no longer charges it."""
        return self.deletion is not None and now >= self.deletion.charged_until

    @property
    def node_resources(self) -> dict[str, int]:
        return {kind: amount for kind, amount in self.resources.items() if not is_provided(kind)}

    @property
    def is_managed(self) -> bool:
        return bool(self.gated or self.allocation_id)

    @property
    def awaits_grant(self) -> bool:
        """Whether a grant is all that the pod lacks."""
        return self.gated is not None and self.gated.is_last_gate and not self.problem

    @property
    def awaits_free_gpus(self) -> bool:
        """Whether kube-scheduler has found too few GPUs for claims that would take any of the granted model."""
        takes_any = self.charge.driver and not (
            self.charge.is_uncertain or self.charge.has_uncharged
        )
        return bool(takes_any) and "cannot allocate all claims" in self.unschedulable

    @property
    def reference(self) -> Object:
        """The pod as the subject of an event."""
        names = {"namespace": self.namespace, "name": self.name, "uid": self.uid}
        return {"apiVersion": "v1", "kind": "Pod", **names}

    def owns(self, allocation: types_pb2.Allocation) -> bool:
        """Return whether the pod was ungated for this allocation.

        The agent ID must match too, because the annotation may be a copy of another pod's.
        """
        is_named = allocation.id == self.allocation_id != 0
        return is_named and allocation.agent_id in (self.agent, self.group)


def project_pod(body: Object, cluster: str, known: Pod | None = None) -> Pod | None:
    """Return a pod's fields, or None if it neither holds nor will hold resources.

    A group member that has succeeded is kept, because it counts towards the group's size.
    `known` is the last version of a pod with this name.
    """
    metadata = body["metadata"]
    spec = body["spec"]
    status = body.get("status", {})
    namespace = metadata["namespace"]
    name = metadata["name"]
    uid = metadata["uid"]
    annotations = metadata.get("annotations", {})
    node = spec.get("nodeName", "")
    gates = [gate["name"] for gate in spec.get("schedulingGates", ())]
    is_gated = naming.GATE in gates
    deletion = _project_deletion(metadata, status)
    labels = metadata.get("labels", {})
    # Labels and annotations can be edited. An ungated member's group and allocation therefore come
    # from its node affinity (see `membership`) or from its last version, if either has them.
    recorded: dict[str, str] = {}
    allocation_id = 0
    if not gates:
        recorded = membership.read_term(uid, spec) or _remembered_membership(uid, known)
        allocation_text = (recorded or annotations).get(naming.ALLOCATION_ANNOTATION, "")
        allocation_id = parse_whole_number(allocation_text)
    is_managed = bool(is_gated or allocation_id)
    phase = status.get("phase")
    group = (recorded or labels).get(naming.GROUP_LABEL, "") if is_managed else ""
    if phase == "Failed" or (phase == "Succeeded" and not group):
        return None
    if not node and deletion:
        return None
    requests = {**effective_requests(spec, status), "pods": 1000}  # One pod slot, in thousandths.
    resources = to_amounts(requests)
    actual = actual_requests(spec, status) if allocation_id else None
    group_size = 0
    duration_ms = 0
    problem = ""
    try:
        if is_managed:
            resources |= parse_annotations(annotations)
            if len(resources) > KINDS_PER_REQUEST_MAX:
                del resources[POD_SLOTS]  # kube-scheduler enforces the node's pod limit anyway.
            key = naming.DURATION_ANNOTATION
            duration_ms = to_duration_ms(annotations.get(key), field=key)
            group_size = parse_whole_number(annotations.get(naming.GROUP_SIZE_ANNOTATION, ""))
        if is_gated:
            group_size = _parse_group_size(group, annotations)
    except InvalidRequest as error:
        problem = str(error)
    owners = [
        owner["uid"] for owner in metadata.get("ownerReferences", ()) if owner.get("controller")
    ]
    gated = None
    if is_gated:
        gated = _project_gated(metadata, spec, requests, is_last_gate=len(gates) == 1)
    claims = project_references(namespace, spec, status)
    return Pod(
        namespace=namespace,
        name=name,
        uid=uid,
        agent=naming.pod_agent(namespace, name, uid),
        group=group and naming.group_agent(namespace, group, cluster),
        group_size=group_size,
        created=metadata["creationTimestamp"],
        version="" if node else metadata["resourceVersion"],
        owner=owners[0] if owners else "",
        index=annotations.get("batch.kubernetes.io/job-completion-index", ""),
        node=node,
        resources=resources,
        actual=None if actual is None else to_amounts(actual),
        rounding=rounding_bytes(requests),
        problem=problem,
        gated=gated,
        allocation_id=allocation_id,
        scheduler=spec.get("schedulerName", placement_rules.DEFAULT_SCHEDULER),
        unschedulable="" if node else _scheduler_objection(status),
        has_succeeded=phase == "Succeeded",
        requests=requests,
        priority=spec.get("priority", 0),
        has_chart_class=bool(naming.CHART_CLASS.fullmatch(spec.get("priorityClassName", ""))),
        nominated="" if node else status.get("nominatedNodeName", ""),
        repels=placement_rules.related_pods(namespace, spec, "podAntiAffinity"),
        labels=labels,
        deletion=deletion,
        lacks_gate=not is_managed and _asks_for_raftalloc(metadata),
        duration_ms=duration_ms,
        is_untracked=bool(group) and _is_untracked(metadata, phase),
        has_been_ready=bool(group and node) and _has_been_ready(uid, status, known),
        lacks_image=bool(group) and _lacks_image(status),
        claims=claims,
        claim_nodes=_project_filter(spec) if claims else _ANY_NODE,
        charge=NO_CHARGE,
    )


def parse_time(text: str) -> float:
    """Return a timestamp as a Unix time, or 0 if it is invalid."""
    with suppress(ValueError, OverflowError):
        return datetime.fromisoformat(text).timestamp()
    return 0.0


def find_condition(status: Object, name: str) -> Object:
    """Return the condition of a type, or an empty one."""
    return next((each for each in status.get("conditions", ()) if each["type"] == name), {})


def _project_deletion(metadata: Object, status: Object) -> Deletion | None:
    if "deletionTimestamp" not in metadata:
        return None
    disruption = find_condition(status, "DisruptionTarget")
    return Deletion(
        grace_ends_at=parse_time(metadata["deletionTimestamp"]),
        grace_seconds=metadata.get("deletionGracePeriodSeconds", 0),
        is_preemption=disruption.get("reason") == "PreemptionByScheduler",
    )


def _is_untracked(metadata: Object, phase: str | None) -> bool:
    if naming.JOB_FINALIZER in metadata.get("finalizers", ()):
        return False
    # Kubernetes itself removes the finalizer of a success that it has counted.
    return phase != "Succeeded" or naming.UNTRACKED_ANNOTATION in metadata.get("annotations", {})


def _has_been_ready(uid: str, status: Object, known: Pod | None) -> bool:
    ready = find_condition(status, "Ready")
    if ready.get("status") == "True" or (known and known.uid == uid and known.has_been_ready):
        return True
    # The condition is false from the start, so a later transition means that it was true.
    started_at = parse_time(status.get("startTime", ""))
    changed_at = parse_time(ready.get("lastTransitionTime") or "")
    return 0 < started_at < changed_at - _CLOCK_SKEW_SECONDS


def _lacks_image(status: Object) -> bool:
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    waits = (container.get("state", {}).get("waiting", {}) for container in containers)
    return any(wait.get("reason") in _IMAGE_ERRORS for wait in waits)


def _remembered_membership(uid: str, known: Pod | None) -> dict[str, str]:
    """Return the group and allocation of the pod's last version, if it was an ungated member."""
    group = known and naming.parse_agent(known.group)
    if known and group and known.uid == uid and known.allocation_id:
        return {
            naming.GROUP_LABEL: group.name,
            naming.ALLOCATION_ANNOTATION: str(known.allocation_id),
        }
    return {}


def _asks_for_raftalloc(metadata: Object) -> bool:
    if naming.has_queue_label(metadata) or naming.GROUP_LABEL in metadata.get("labels", {}):
        return True
    keys = metadata.get("annotations", ())
    return any(key.startswith(naming.DOMAIN) and key not in _OTHER_ANNOTATIONS for key in keys)


def is_provided(kind: str) -> bool:
    """Return whether a pod takes a kind from a provider, as it does every custom one."""
    return kind_scope(kind) == PROVIDER or is_custom_kind(kind)


def parse_annotations(annotations: Mapping[str, str]) -> dict[str, int]:
    """Return the provider amounts by kind. An unknown annotation in the domain is an error."""
    amounts: dict[str, int] = {}
    for key, value in annotations.items():
        name = key.removeprefix(naming.DOMAIN)
        if name == key or key in _OTHER_ANNOTATIONS:
            continue
        if key == naming.MIN_SIZE_ANNOTATION:
            raise InvalidRequest(key, "is set on a pod", "move it to the Job's own annotations")
        # The prefix keeps a misspelled annotation from passing as a custom kind.
        custom = name.removeprefix(_CUSTOM_PREFIX)
        kind = custom if custom != name and is_custom_kind(custom) else find_kind(name)
        if kind is None or not is_provided(kind):
            known = [*_PROVIDER_KINDS, "group-size", "duration"]
            others = f"a subtype such as api_quota.openai or {_CUSTOM_PREFIX}KIND"
            remedy = f"{suggest(name, known)}use {', '.join(known)}, {others}"
            raise InvalidRequest(key, "is not a known annotation", remedy)
        if kind in amounts:
            raise InvalidRequest(key, f"sets {kind} a second time", "remove one of the annotations")
        amounts[kind] = parse_amount(kind, value, field=key, allow_zero=True)
    return {kind: amount for kind, amount in amounts.items() if amount}


def _parse_group_size(group: str, annotations: Mapping[str, str]) -> int:
    key = naming.GROUP_SIZE_ANNOTATION
    if not group:
        if key in annotations:
            raise InvalidRequest(
                key, "is set without a group", f"add the label {naming.GROUP_LABEL}"
            )
        return 0
    size = parse_whole_number(annotations.get(key, ""))
    if not 1 <= size <= GROUP_SIZE_MAX:
        problem = (
            f"{quote(annotations[key])} is not a valid size"
            if key in annotations
            else "is required"
        )
        raise InvalidRequest(key, problem, f"use the number of pods, from 1 to {GROUP_SIZE_MAX}")
    return size


def parse_whole_number(text: str) -> int:
    return int(text) if _WHOLE_NUMBER.fullmatch(text.strip()) else 0


def _required_terms(spec: Object) -> list[Object]:
    affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    return affinity.get(placement_rules.REQUIRED, {}).get("nodeSelectorTerms") or []


def _project_selector(spec: Object) -> NodeSelector:
    return parse_selector(spec.get("nodeSelector", {}), _required_terms(spec))


def _project_filter(spec: Object) -> NodeFilter:
    return NodeFilter(_project_selector(spec), parse_tolerations(spec.get("tolerations", ())))


def _project_gated(
    metadata: Object, spec: Object, requests: Mapping[str, int], *, is_last_gate: bool
) -> Gated:
    affinity = spec.get("affinity", {}).get("nodeAffinity", {})
    return Gated(
        is_last_gate=is_last_gate,
        selector=_project_selector(spec),
        affinity_terms=_required_terms(spec),
        tolerations=parse_tolerations(spec.get("tolerations", ())),
        gpu_resource=next((name for name in GPU_RESOURCES if requests.get(name)), ""),
        may_preempt=spec.get("preemptionPolicy") != "Never",
        preferred_terms=affinity.get(placement_rules.PREFERRED, []),
        has_constraints=placement_rules.has_constraints(spec),
        has_pod_rules=placement_rules.has_pod_rules(spec),
        has_preferences=placement_rules.has_preferences(metadata, spec),
        volume_claims=placement_rules.volume_claims(spec),
        peers=placement_rules.related_pods(metadata["namespace"], spec, "podAffinity"),
    )


def priority_class(value: int) -> types_pb2.Priority.ValueType:
    """Return the raftalloc priority of a Kubernetes priority value."""
    for floor, priority in _PRIORITY_FLOORS:
        if value >= floor:
            return priority
    return types_pb2.PRIORITY_LOW


def subpriority(value: int) -> int:
    """Return the part of a Kubernetes priority that orders pods within one raftalloc priority.

    For example, 1,200 is high with subpriority 200, and -5 is low with subpriority -5.
    """
    return value - next((floor for floor, _ in _PRIORITY_FLOORS if value >= floor), 0)


def with_priority(pod: Pod, value: int, *, may_preempt: bool) -> Pod:
    """Apply a PriorityClass to a gated pod, as the API server does when it creates one."""
    gated = pod.gated and replace(pod.gated, may_preempt=may_preempt)
    return replace(pod, gated=gated, priority=value)


def with_charge(pod: Pod, charge: Charge) -> Pod:
    """Replace the GPUs that a pod has through its claims."""
    if charge == pod.charge:
        return pod
    resources = Counter(pod.resources) - pod.charge.resources + charge.resources
    if len(resources) > KINDS_PER_REQUEST_MAX:
        del resources[POD_SLOTS]
    requests = Counter(pod.requests) - pod.charge.requests + charge.requests
    gated = pod.gated
    if gated and gated.gpu_resource in ("", *GPU_DRIVERS):
        gated = replace(gated, gpu_resource=charge.driver)
    if gated and gated.gpu_variant != charge.variant:
        gated = replace(gated, gpu_variant=charge.variant)
    return replace(
        pod, resources=dict(resources), requests=dict(requests), gated=gated, charge=charge
    )


def _scheduler_objection(status: Object) -> str:
    condition = find_condition(status, "PodScheduled")
    if condition.get("reason") != "Unschedulable":
        return ""
    return str(condition.get("message") or "unschedulable")
